// Draws the curves with Plotly. A zoom changes the address, and the server then sends that range in detail.
import { ask, changeAddress, element } from "./address.js";

const NUM_COLOURS = 8;
const DASHES = ["solid", "dash", "dot"];
const HELDOUT_SYMBOLS = ["circle-open", "square-open", "diamond-open", "cross-open"];
const MAX_DOTS = 40;
const DOUBLE_CLICK_MS = 350;
const MARKS = {
  checkpoint: { symbol: "triangle-up", colour: "--good", words: "checkpoint of", height: 0.02 },
  "deleted checkpoint": { symbol: "triangle-up-open", colour: "--wait", words: "deleted checkpoint of", height: 0.02 },
  restart: { symbol: "diamond", colour: "--p1", words: "restart from", height: 0.97, hasLine: true },
  rollback: { symbol: "triangle-left", colour: "--bad", words: "rollback to", height: 0.92, hasLine: true },
  "not finite": { symbol: "square", colour: "--bad", words: "the loss is not finite at", height: 0.97 },
};
const CONFIG = { responsive: true, displaylogo: false, showTips: false, doubleClick: false };
const PICTURE = { format: "png", width: 1000, height: 520, scale: 2 };
const NUM_TICKS = 6;

let library = null;
let clickTimer = 0;
let isDragging = false;
addEventListener("pointerdown", ({ target }) => (isDragging = Boolean(target.closest("#charts"))), true);
for (const type of ["pointerup", "pointercancel"]) addEventListener(type, () => (isDragging = false), true);

// Plotly has megabytes, so only views with charts load it.
function loadPlotly() {
  library ??= new Promise((onload, reject) => {
    const onerror = () => {
      library = null;
      reject(new Error("The library of the charts could not be loaded."));
    };
    document.head.append(Object.assign(document.createElement("script"), { src: "plotly.min.js", onload, onerror }));
  });
  return library;
}

function cssColour(name) {
  return getComputedStyle(document.documentElement).getPropertyValue(name).trim();
}

// Plotly would read tags and templates in a name.
function asText(text) {
  return text.replace(/[&<>%]/g, (sign) => `&#${sign.charCodeAt(0)};`);
}

function chooseAxis(address, trainings) {
  const name = address.get("x") ?? "step";
  const axis = { title: name, unit: 1, isLog: address.get("logx") === "1" };
  if (name !== "time") return axis;
  const seconds = Math.max(...trainings.flatMap((each) => Object.values(each.lines).map((line) => line.x.at(-1) ?? 0)));
  const [unit, word] = [[86400, "days"], [3600, "hours"], [60, "minutes"]].find(([size]) => seconds > 3 * size) ?? [1, "seconds"];
  return { ...axis, title: `${word} since the first step`, unit };
}

function lineTraces(training, line, axis, prefix) {
  const color = cssColour(`--p${training.colour % NUM_COLOURS}`);
  const dash = DASHES[Math.floor(training.colour / NUM_COLOURS) % DASHES.length];
  const points = (source, words) => ({
    x: source.x.map((x) => x / axis.unit),
    y: source.y,
    customdata: source.step.map((step, n) => ({ step, of: training.label, sample: source.first_sample?.[n] ?? "" })),
    hovertemplate: `${prefix}${words} %{customdata.step:,}: %{y:.5~g}<extra></extra>`,
    showlegend: false,
  });
  const mode = line.x.length <= MAX_DOTS ? "lines+markers" : "lines";
  const raw = { ...points(line, "step"), mode, line: { color, dash, width: 1.5 }, marker: { size: 5 } };
  const traces = [{ ...raw, opacity: line.smooth ? 0.3 : 1 }];
  if (line.smooth) {
    traces.push({ ...points({ ...line, y: line.smooth }, "mean around step"), mode: "lines", line: { color, dash } });
  }
  if (line.spikes?.x.length) {
    const marker = { symbol: "x", size: 10, color: prefix ? color : cssColour("--bad") };
    traces.push({ ...points(line.spikes, "spike, rolled back, at step"), mode: "markers", marker, name: "spike" });
  }
  return traces;
}

// Beside other trainings the colour tells the training, and the symbol the held-out set.
function heldoutTraces(training, names, axis, prefix) {
  return Object.entries(names).flatMap(([metric, name], index) => {
    const line = training.lines[metric];
    if (!line) return [];
    const colour = prefix ? training.colour : training.colour + index + 1;
    const [trace] = lineTraces({ ...training, colour }, line, axis, `${prefix}${asText(name)}, `);
    const symbol = HELDOUT_SYMBOLS[index % HELDOUT_SYMBOLS.length];
    const marker = { symbol, size: line.x.length <= MAX_DOTS ? 9 : 4 };
    return [{ ...trace, name: asText(name), meta: `${asText(training.label)}, ${asText(name)}`, mode: "lines+markers", marker, line: { ...trace.line, dash: "dot" } }];
  });
}

// Marks have a y axis of their own, from 0 at the bottom to 1 at the top.
function markTraces(training, axis, prefix) {
  return Object.entries(MARKS).flatMap(([kind, style]) => {
    const marks = training.marks.filter((mark) => mark.kind === kind);
    if (!marks.length || (prefix && kind.endsWith("checkpoint"))) return [];
    const color = cssColour(prefix ? `--p${training.colour % NUM_COLOURS}` : style.colour);
    const x = marks.map((mark) => mark.x / axis.unit);
    const common = { yaxis: "y2", showlegend: false };
    const symbols = {
      ...common,
      name: kind,
      x,
      y: x.map(() => style.height),
      mode: "markers",
      marker: { symbol: style.symbol, color, size: marks.length > MAX_DOTS ? 4 : 8 },
      customdata: marks.map(({ step }) => ({ step, of: training.label, sample: "" })),
      hovertemplate: `${prefix}${style.words} step %{customdata.step:,}<extra></extra>`,
    };
    if (!style.hasLine || marks.length > MAX_DOTS) return [symbols];
    const ends = { x: x.flatMap((each) => [each, each, null]), y: x.flatMap(() => [0, style.height, null]) };
    return [{ ...common, ...ends, mode: "lines", hoverinfo: "skip", line: { color, width: 1, dash: "dot" } }, symbols];
  });
}

// Plotly would label every digit of an axis that spans about one power of ten, and these labels overlap.
function chooseLogTicks(traces) {
  const powers = traces.filter((trace) => !trace.yaxis).flatMap((trace) => trace.y.filter((y) => y > 0).map(Math.log10));
  const span = powers.reduce((a, b) => Math.max(a, b), -Infinity) - powers.reduce((a, b) => Math.min(a, b), Infinity);
  if (span > 2) return { dtick: Math.ceil(span / NUM_TICKS) };
  return span > 0.7 ? { dtick: "D2" } : {}; // D2 labels the digits 1, 2 and 5
}

// On the page, the caption and the runs' names are outside the plot. A saved picture needs them inside.
// A trace's `meta` is its name in the picture.
function savePicture(plot) {
  const data = plot.data.map((trace) => (trace.meta ? { ...trace, name: trace.meta, showlegend: true } : { ...trace }));
  const layout = structuredClone(plot.layout);
  layout.yaxis.title = { text: asText(plot.previousSibling.textContent) };
  Object.assign(layout, { showlegend: true, margin: { l: 72, r: 16, t: 40, b: 48 }, font: { ...layout.font, size: 13 } });
  return Plotly.downloadImage({ data, layout }, { ...PICTURE, filename: plot.parentNode.dataset.metric });
}

function buildLayout(address, axis, traces) {
  const isSmall = traces[0].y.every((y) => y < 1); // 5e-4 is more usual than 500µ
  const yScale = address.get("logy") === "1" ? { type: "log", ...chooseLogTicks(traces) } : { type: "linear" };
  const grid = { gridcolor: cssColour("--line"), zeroline: false, exponentformat: "B", minorloglabels: "complete", nticks: NUM_TICKS };
  const ends = ["from", "to"].map((name) => address.get(name) / axis.unit);
  const isZoomed = address.has("from") && address.has("to");
  // A range from a linear axis may begin below zero.
  const range = axis.isLog ? ends.map((end) => Math.log10(end > 0 ? end : ends[1] / 1000)) : ends;
  const step = axis.title === "step" && Number(address.get("step"));
  const line = { color: cssColour("--live"), width: 5 };
  return {
    shapes: step ? [{ type: "line", x0: step, x1: step, y0: 0, y1: 1, yref: "paper", line, opacity: 0.25 }] : [],
    margin: { l: 52, r: 8, t: 22, b: 36 },
    paper_bgcolor: cssColour("--card"),
    plot_bgcolor: cssColour("--card"),
    font: { color: cssColour("--soft"), size: 11, family: getComputedStyle(document.body).fontFamily },
    hovermode: "closest",
    hoverdistance: 30,
    legend: { orientation: "h", x: 0, y: 1, yanchor: "bottom", itemclick: false, itemdoubleclick: false },
    xaxis: { ...grid, title: { text: axis.title, standoff: 4 }, type: axis.isLog ? "log" : "linear", ...(isZoomed && { range }) },
    yaxis: { ...grid, ...yScale, fixedrange: true, exponentformat: isSmall ? "e" : "B" },
    yaxis2: { overlaying: "y", range: [0, 1], visible: false, fixedrange: true },
  };
}

function listen(plot) {
  // Without the job, a shared address would show another training once the next one has begun.
  const { job } = plot.closest("#charts").dataset;
  plot.on("plotly_relayout", (change) => {
    if (!("xaxis.range[0]" in change || "xaxis.range[1]" in change)) return;
    const { isLog, unit } = plot.axis;
    const [from, to] = plot.layout.xaxis.range.map((end) => Number(((isLog ? 10 ** end : end) * unit).toPrecision(9)));
    changeAddress({ job, from, to });
  });
  plot.on("plotly_click", ({ points: [point], event }) => {
    clearTimeout(clickTimer);
    if (event.detail > 1) return;
    clickTimer = setTimeout(() => changeAddress({ job, ...point.customdata, loss: "", page: "" }), DOUBLE_CLICK_MS);
  });
  plot.on("plotly_doubleclick", () => {
    setTimeout(() => clearTimeout(clickTimer)); // Plotly reports the second click after this event
    changeAddress({ from: "", to: "" });
  });
}

function arrangeFigures(place, charts) {
  const metrics = JSON.stringify(charts.map((chart) => chart.metric));
  if (place.shownMetrics === metrics) return;
  place.shownMetrics = metrics;
  place.replaceChildren(...charts.map(({ metric, title }) => {
    const figure = element("figure", "");
    figure.dataset.metric = metric;
    figure.append(element("figcaption", "", title), element("div", ""));
    return figure;
  }));
}

// Plotly keeps a listener on the window for each plot, and with it all points.
const drawnPlots = new Set();

function releaseRemovedPlots() {
  for (const plot of drawnPlots) {
    if (!plot.isConnected && drawnPlots.delete(plot)) Plotly.purge(plot);
  }
}

async function drawChart(figure, heldout, trainings, address) {
  const plot = figure.lastChild;
  const isFirst = !figure.previousSibling;
  plot.axis = chooseAxis(address, trainings);
  const labelOf = (training) => (trainings.length > 1 ? `${asText(training.label)}<br>` : "");
  const traces = trainings.flatMap((training) => {
    const line = training.lines[figure.dataset.metric];
    const prefix = labelOf(training);
    if (!line) return [];
    const marked = isFirst ? training : { ...training, marks: training.marks.filter((mark) => MARKS[mark.kind].hasLine) };
    const curves = lineTraces(training, line, plot.axis, prefix);
    const curve = curves[line.smooth ? 1 : 0];
    curve.meta = asText(training.label);
    if (Object.keys(heldout).length) curve.name = "training";
    return [...curves, ...markTraces(marked, plot.axis, prefix)];
  });
  for (const training of trainings) {
    traces.push(...heldoutTraces(training, heldout, plot.axis, labelOf(training)));
  }
  // An invisible point at each end of the training gives all charts the same range.
  const ends = trainings.flatMap((each) => [0, -1].map((n) => each.lines.loss?.x.at(n) / plot.axis.unit));
  if (!isFirst) traces.push({ x: ends, y: ends.map(() => 0), yaxis: "y2", mode: "none", hoverinfo: "skip", showlegend: false });
  const named = new Map(traces.filter((trace) => trace.name).map((trace) => [trace.name, trace]));
  named.forEach((trace) => (trace.showlegend = true));
  const showlegend = isFirst || Object.keys(heldout).length > 0;
  const modeBarButtons = [[{ name: "save", title: "Save as a picture", icon: Plotly.Icons.camera, click: savePicture }]];
  await Plotly.react(plot, traces, { ...buildLayout(address, plot.axis, traces), showlegend }, { ...CONFIG, modeBarButtons });
  if (!drawnPlots.has(plot)) listen(plot);
  drawnPlots.add(plot);
}

// Return whether the server has more at once.
export async function updateCharts(place, address, signal, tags) {
  const knownTag = place.shownMetrics ? tags.charts : "";
  const [answer] = await Promise.all([ask("charts", address, signal, knownTag), loadPlotly()]);
  if (!answer || signal.aborted || (isDragging && knownTag)) return false;
  tags.charts = answer.tag;
  document.getElementById("chart-notes").replaceChildren(...answer.notes.map((text) => element("p", "sentence", text)));
  arrangeFigures(place, answer.charts);
  releaseRemovedPlots();
  for (const [index, figure] of [...place.children].entries()) {
    await drawChart(figure, answer.charts[index].heldout, answer.trainings, address);
  }
  return answer.is_behind;
}
