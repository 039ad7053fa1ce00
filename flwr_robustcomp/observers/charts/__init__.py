"""Charts as data and as Vega-Lite specifications, for reports and the live page."""
