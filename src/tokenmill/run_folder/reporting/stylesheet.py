"""The CSS of the HTML reports and the web UI, for light and dark mode, print and phones."""

import re

STYLE = (
    """
:root { color-scheme: light dark; --paper: #fbfaf7; --card: #ffffff; --ink: #1d2330; --soft: #667085;
  --line: #e4e2dc; --good: #2f7d5b; --bad: #b3372f; --live: #2a68b8; --wait: #98a0ae;
  --p0: #2f6f9f; --p1: #c4762b; --p2: #4a8f5c; --p3: #a3485c; --p4: #7460a8; --p5: #3c9a9a;
  --p6: #8a7a2e; --p7: #6b7280 }
@media (prefers-color-scheme: dark) { :root { --paper: #14171d; --card: #1c2129; --ink: #e6e8ec;
  --soft: #98a2b3;
  --line: #2e3540; --good: #5bbd8e; --bad: #ef7b70; --live: #6ea8f0; --wait: #6b7484;
  --p0: #6fb1e0; --p1: #eaa561; --p2: #7cc48e; --p3: #e08a9c; --p4: #ab9ae0; --p5: #6ccccc;
  --p6: #c9b85e; --p7: #a3abb8 } }
* { box-sizing: border-box }
body { margin: 0; background: var(--paper); color: var(--ink);
  font: 15px/1.5 system-ui, -apple-system, "Segoe UI", Roboto, "DejaVu Sans", sans-serif }
main { max-width: 1180px; margin: 0 auto; padding: 28px 20px 60px }
h1 { font-size: 30px; margin: 0 0 10px; line-height: 1.2 } h2 { font-size: 19px; margin: 0 0 12px }
h3 { font-size: 16px; margin: 0 0 6px } h4 { font-size: 14px; margin: 0 0 4px }
a { color: inherit } small, .quiet { color: var(--soft); font-size: 13px; font-weight: normal;
  margin: 0 0 4px }
.kicker { margin: 0; color: var(--soft); letter-spacing: .08em; font-size: 13px }
section { background: var(--card); border: 1px solid var(--line); border-radius: 12px;
  padding: 18px 20px; margin: 18px 0 }
.contents { position: sticky; top: 0; z-index: 1; display: flex; gap: 24px; background: var(--paper);
  border-bottom: 1px solid var(--line) }
.contents a { padding: 10px 0; font-weight: 600; text-decoration: none }
.contents a:hover { color: var(--live) } .part, .part section { scroll-margin-top: 56px }
.part + .part { margin-top: 44px } header { overflow-wrap: anywhere }
footer { color: var(--soft); font-size: 13px; text-align: center; margin-top: 30px }
.pill { font-size: 12px; font-weight: 600; padding: 2px 10px; border-radius: 99px;
  vertical-align: middle;
  border: 1px solid currentColor; color: var(--wait); white-space: nowrap }
.pill.complete { color: var(--good) } .pill.failed, .pill.cancelled { color: var(--bad) }
.pill.running { color: var(--live) }
.facts { display: grid; grid-template-columns: max-content 1fr; gap: 2px 14px; margin: 0 0 14px;
  font-size: 13px }
.experiment { display: grid; grid-template-columns: max-content 1fr; gap: 0 14px; margin: 0 0 12px }
.experiment dt { color: var(--soft) } .experiment dd { margin: 0; font-weight: 600 }
.facts dt { color: var(--soft) } .facts dd { margin: 0; overflow-wrap: anywhere }
.facts-line { display: flex; flex-wrap: wrap; gap: 2px 18px; margin: 0 0 12px }
.facts-line { color: var(--soft); font-size: 13px }
.more { display: flex; flex-wrap: wrap; gap: 0 28px } .more details[open] { flex-basis: 100%; min-width: 0 }
.tiles { display: grid; grid-template-columns: repeat(auto-fit, minmax(138px, 1fr)); gap: 10px;
  margin-top: 16px }
.tiles div { background: var(--card); border: 1px solid var(--line); border-radius: 10px;
  padding: 12px 14px }
.tiles b { display: block; font-size: 21px; line-height: 1.25 } .tiles span { color: var(--soft);
  font-size: 13px }
.scroll, .drawing { overflow-x: auto; background: linear-gradient(to right, var(--card) 40%, transparent),
  linear-gradient(to left, var(--card) 40%, transparent) right,
  linear-gradient(to right, var(--line), transparent),
  linear-gradient(to left, var(--line), transparent) right;
  background-size: 40px 100%, 40px 100%, 14px 100%, 14px 100%; background-repeat: no-repeat;
  background-attachment: local, local, scroll, scroll } svg { display: block; max-width: 100%; height: auto }
table { border-collapse: collapse; min-width: min(100%, 420px); font-size: 13px;
  font-variant-numeric: tabular-nums }
th, td { text-align: left; padding: 4px 12px 4px 0; border-bottom: 1px solid var(--line);
  vertical-align: top }
thead th { color: var(--soft);
  font-weight: 500 } .number { text-align: right; white-space: nowrap } tbody th { font-weight: 500 }
td { overflow-wrap: break-word } figure.table td { white-space: pre-line }
.funnel { min-width: 560px; width: 100% } .bars { width: 100% }
.funnel td { width: 22%; padding-right: 20px } .funnel tbody th { width: 19% }
.funnel th .quiet { white-space: nowrap } .funnel thead th:last-child { padding-left: calc(4em + 8px) }
.reasons { list-style: none; margin: 0; padding: 0 } .funnel details { margin: 0 }
.reasons li, .funnel summary { display: flex; gap: 8px; font-size: 13px; margin: 0 !important }
:is(.reasons li, .funnel summary) > :first-child { flex: none; min-width: 4em; text-align: right }
.funnel summary > :last-child::after { content: " ▸" }
.funnel [open] > summary > :last-child::after { content: " ▾" }
.funnel td:last-child { width: auto } .scroll + h3, .scroll + p + h3 { margin-top: 22px }
.meter { height: 10px; border-radius: 3px; background: var(--line); overflow: hidden; margin-top: 5px }
.meter { display: flex } .meter i { display: block; height: 100%; min-width: 1px }
.meter + span { font-size: 12px; color: var(--soft) } .usage .meter + span { white-space: nowrap }
.usage { width: 100%; min-width: 680px } .usage td:nth-child(4) { width: 34% }
i.key { background: var(--line) } i.bad { background: var(--bad) }
.bars th { width: 38%; overflow-wrap: anywhere }
.figures { display: grid; grid-template-columns: repeat(auto-fit, minmax(min(100%, 440px), 1fr));
  gap: 18px }
.outputs { margin: 12px 0 0 } .outputs code { color: var(--ink) } .training + .training { margin-top: 22px }
.training .figures { grid-template-columns: repeat(auto-fill, minmax(min(100%, 440px), 1fr)) }
figure { margin: 0; min-width: 0 } figure.wide { grid-column: 1 / -1 } figcaption { font-weight: 600;
  margin-bottom: 6px; font-size: 14px }
.samples { display: grid; grid-template-columns: repeat(auto-fit, minmax(min(100%, 420px), 1fr)) }
.samples { gap: 14px 22px }
.samples article { border-left: 3px solid var(--line); padding: 2px 0 2px 14px; min-width: 0 }
.samples.pair { grid-template-columns: 1fr 1fr; gap: 16px } .pair > div { min-width: 0 }
@media (max-width: 760px) { .samples.pair { grid-template-columns: 1fr } }
.samples h4 { overflow-wrap: anywhere }
blockquote { margin: 0; white-space: pre-wrap; overflow-wrap: anywhere; font-size: 14px;
  max-height: 15em; overflow-y: auto }
details { margin-top: 10px } summary { cursor: pointer; color: var(--soft); font-size: 14px }
details[open] > summary { margin-bottom: 8px }
pre { background: var(--paper); border: 1px solid var(--line); border-radius: 8px; padding: 10px 12px;
  margin: 0; overflow-x: auto;
  font: 12.5px/1.45 ui-monospace, "DejaVu Sans Mono", monospace; max-height: 30em }
.failure { border-left: 4px solid var(--bad); padding-left: 14px; margin-bottom: 16px }
.run-warnings { border-left: 4px solid var(--p1); padding-left: 14px; margin: 16px 0 }
.run-warnings p { margin: 4px 0; overflow-wrap: anywhere }
.failure > pre { white-space: pre-wrap; overflow-wrap: anywhere }
text { fill: var(--ink);
  font: 12px system-ui, -apple-system, "Segoe UI", Roboto, "DejaVu Sans", sans-serif }
.tick, .label { fill: var(--soft); font-size: 11px } .name { font-weight: 600 }
.middle { text-anchor: middle } .end { text-anchor: end }
.grid { stroke: var(--line); stroke-width: 1 } .edge { fill: none; stroke: var(--wait);
  stroke-width: 1.5 }
.curve { fill: none; stroke-width: 2; stroke-linejoin: round } svg a { text-decoration: none }
.node { fill: var(--paper); stroke: var(--wait); stroke-width: 1.5 }
.node.input { stroke-dasharray: 4 3 }
.node.complete { stroke: var(--good) } .node.failed, .node.cancelled { stroke: var(--bad);
  stroke-width: 2.5 } .node.running { stroke: var(--live) }
.band { fill: var(--wait); opacity: .85 } .band.complete { fill: var(--good) }
.band.failed, .band.cancelled { fill: var(--bad) } .band.running { fill: var(--live) }
.timeline { display: grid; grid-template-columns: minmax(60px, max-content) 1fr max-content;
  gap: 6px 12px; align-items: center; font-size: 12px; max-width: 980px }
.timeline b { font-weight: 600; overflow-wrap: anywhere } .timeline span { color: var(--soft) }
.timeline svg { width: 100%; height: 24px } .timeline line { vector-effect: non-scaling-stroke }
.clock { display: flex; justify-content: space-between; font-size: 11px }
.mark { stroke: var(--bad); stroke-width: 3 }
.legend { display: flex; flex-wrap: wrap; gap: 4px 16px; font-size: 13px; color: var(--soft) }
.goodput + .goodput { margin-top: 22px } .goodput .meter { height: 18px; margin: 8px 0 10px }
.events td { overflow-wrap: anywhere } .events td:not(:last-child) { white-space: nowrap }
.legend .key, .quiet .key, .goodput .key { display: inline-block; width: 14px; height: 4px;
  border-radius: 2px; margin-right: 6px; vertical-align: middle }
.quiet .key { margin-left: 12px } .quiet .key:first-child { margin-left: 0 }
"""
    + "".join(
        f".curve.c{n} {{ stroke: var(--p{n}) }} .dot.c{n} {{ fill: var(--p{n}) }}"
        f" i.c{n} {{ background: var(--p{n}) }}\n"
        for n in range(8)
    )
    + """
@media (max-width: 600px) { main { padding: 16px 10px 40px } section { padding: 14px 12px }
  h1 { font-size: 24px } .facts { grid-template-columns: 1fr } .facts dd { margin-bottom: 6px }
  .tiles { grid-template-columns: 1fr 1fr } .timeline { gap: 6px 8px } .timeline b { max-width: 90px }
  text { font-size: 14px } .tick, .label { font-size: 13px } .drawing .node + title ~ text { font-size: 12px }
  .bars th { width: 48% } .scroll table { width: max-content } .scroll th, .scroll td { max-width: 56vw }
  .wide .scroll { max-height: 36em; overflow-y: auto }
  .funnel, .usage, .funnel tbody, .usage tbody { display: block; min-width: 0; width: auto !important }
  .funnel thead, .usage thead { display: none }
  .funnel tr, .usage tr { display: grid; grid-template-columns: 1fr 1fr; gap: 4px 14px; padding: 8px 0;
    border-bottom: 1px solid var(--line) }
  .funnel tr > *, .usage tr > * { border: 0; padding: 0; width: auto !important; min-width: 0;
    max-width: none }
  .funnel th, .funnel td:last-child, .usage th { grid-column: 1 / -1 }
  td[data-label]::before { content: attr(data-label) " "; font-size: 12px; color: var(--soft) }
  .events thead { display: none } .events .scroll table { width: 100%; min-width: 0 }
  .events tr { display: flex; flex-wrap: wrap; padding: 6px 0; border-bottom: 1px solid var(--line) }
  .events .scroll td { border: 0; padding: 0 10px 0 0; max-width: none; color: var(--soft) }
  .events .scroll td:last-child { width: 100%; color: inherit }
  .usage .meter + span { white-space: normal } }
@media print { .contents { display: none } section { break-inside: avoid; border: none } }
"""
)
_LIGHT_COLOURS = re.findall(r"--p(\d): (#\w+)", STYLE.partition("@media")[0])
"""The number and the colour of each entry of the plot palette in light mode."""
PLOT_STYLE = "".join(
    f".tokenmill-plot {rule} "
    for rule in (
        "text { fill: #667085; font: 11px system-ui, sans-serif }",
        ".middle { text-anchor: middle }",
        ".end { text-anchor: end }",
        ".grid { stroke: #e4e2dc }",
        ".curve { fill: none; stroke-width: 2; stroke-linejoin: round }",
        *(f".curve.c{n} {{ stroke: {colour} }}" for n, colour in _LIGHT_COLOURS),
        *(f".dot.c{n} {{ fill: {colour} }}" for n, colour in _LIGHT_COLOURS),
    )
)
"""The CSS of a standalone plot. Its rules are scoped, since a notebook may embed it in its own page."""
