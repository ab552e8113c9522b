"""Operations on a run: status, report, explain, verify, gc, cost, notifications. No job depends on them."""
