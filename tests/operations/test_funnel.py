from tokenmill.operations.funnel import funnel_of, reading_of
from tokenmill.operations.tables import print_funnel, print_reading


def counted(name, came, kept, **dropped):
    counters = {
        f"{name}/documents_in": came,
        f"{name}/documents_out": kept,
        f"{name}/bytes_in": 10 * came,
        f"{name}/bytes_out": 10 * kept,
    }
    return counters | {f"{name}/dropped/{reason}": count for reason, count in dropped.items()}


def job(name, config, *blocks):
    counters = {"read/documents": 9, "seconds": 1.5}
    for block in blocks:
        counters |= block
    return {"name": name, "config": config, "counters": dict(sorted(counters.items())), "kept_bytes": 7}


def test_document_funnel_lists_blocks_in_pipeline_order_with_their_drop_reasons():
    jobs = [
        job(
            "first",
            {"blocks": [{"kind": "z"}, {"kind": "b"}, {"kind": "a"}, {"kind": "m"}]},
            counted("z", 100, 100),
            counted("b", 100, 100),
            counted("a", 100, 60, long=40),
            counted("m", 60, 50, short=7, odd=3),
        ),
        job("other", {}),
        job("dedup", {}, counted("dedup", 50, 45, duplicate=5)),
    ]
    rows = funnel_of(jobs)
    assert [row["name"] for row in rows] == ["first", "dedup"]
    assert [block["name"] for block in rows[0]["blocks"]] == ["z", "b", "a", "m"]
    assert (rows[0]["documents_in"], rows[0]["documents"], rows[0]["bytes"]) == (100, 50, 7)
    assert rows[0]["dropped"] == [["a: long", 40], ["m: short", 7], ["m: odd", 3]]
    assert rows[0]["blocks"][3] == {
        "name": "m",
        "documents_in": 60,
        "documents": 50,
        "bytes_in": 600,
        "bytes": 500,
        "dropped": [["short", 7], ["odd", 3]],
    }


def test_document_funnel_counts_unreadable_records_and_prints_the_top_drop_reasons(capsys):
    read = {"read/broken/no_text": 1200, "read/broken/json": 3, "read/documents": 100}
    many = counted("a", 100, 20, q=40, r=30, s=5, t=4, u=1)
    rows = funnel_of([job("first", {}, many, read), job("second", {}, counted("b", 0, 0))])
    assert rows[0]["unread"] == [["no_text", 1200], ["json", 3]]
    assert rows[1]["unread"] == []
    print_funnel(rows)
    title, first, *reasons, second = capsys.readouterr().out.strip().splitlines()
    assert title == "Documents"
    assert first.split() == ["first", "100", "->", "20", "20%", "kept"]
    assert [reason.split()[:3] for reason in reasons] == [
        ["-40", "a:", "q"],
        ["-30", "a:", "r"],
        ["-5", "a:", "s"],
        ["-4", "a:", "t"],
        ["-1", "a:", "u"],
    ]
    assert second.split() == ["second", "0", "->", "0", "none", "kept"]
    print_funnel([])
    assert capsys.readouterr().out == ""


def test_document_funnel_keeps_every_drop_reason():
    reasons = {f"reason_{count}": count for count in range(1, 13)}
    [row] = funnel_of([job("x", {}, counted("a", 100, 22, **reasons))])
    for dropped in (row["dropped"], row["blocks"][0]["dropped"]):
        assert sum(count for _, count in dropped) == 78


def test_reading_summary_lists_unreadable_and_skipped_records_per_job(capsys):
    read = {"read/documents": 1500, "read/broken/json": 3, "read/skipped/empty": 7, "read/broken/csv": 5}
    rows = reading_of([job("first", {}, read), job("second", {}, {"read/documents": 9})])
    assert [row["name"] for row in rows] == ["first"]
    print_reading(rows)
    _, *lines = capsys.readouterr().out.strip().splitlines()
    assert [" ".join(line.split()) for line in lines] == [
        "first 1,500 documents",
        "5 unreadable: csv",
        "3 unreadable: json",
        "7 passed over: empty",
    ]
    print_reading([])
    assert capsys.readouterr().out == ""


def test_document_funnel_separates_blocks_whose_names_share_a_prefix():
    [row] = funnel_of([job("x", {"blocks": "odd"}, counted("c4", 9, 8, a=1), counted("c4_2", 8, 6, b=2))])
    assert [(block["name"], block["dropped"]) for block in row["blocks"]] == [
        ("c4", [["a", 1]]),
        ("c4_2", [["b", 2]]),
    ]


def test_document_funnel_uses_the_output_count_when_no_input_count_exists():
    [row] = funnel_of([job("x", {}, {"x/documents_out": 3})])
    assert (row["documents_in"], row["documents"]) == (3, 3)


def test_line_of_a_where_job_names_the_rows_that_its_prefilter_has_dropped(capsys):
    clean = job("clean", {"prefilter": "x > 1"}, counted("where", 9, 4, not_met=3, unknown=2))
    where = job("where", {"blocks": [{"kind": "where", "condition": "x > 1"}]}, counted("where", 4, 4))
    print_funnel(funnel_of([clean, where | {"inputs": {"documents": "clean.documents"}}]))
    assert capsys.readouterr().out.endswith("4  already dropped 5 in clean\n")
    print_funnel(funnel_of([clean, where | {"inputs": {"documents": "other.documents"}}]))
    assert capsys.readouterr().out.endswith("4  100% kept\n")
