"""The views of ``tokenmill ui``: each is a function from runs and a query to a list of HTML parts.

The page replaces only the parts that have changed, so a form or a chart is a part of its own.
"""
