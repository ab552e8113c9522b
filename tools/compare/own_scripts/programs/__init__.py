"""Training programs that ``resuming`` copies into projects. They know nothing of tokenmill."""
