// Shows the view of the address, and keeps it current. All HTML comes from the server, which escapes texts.
import { ask, changeAddress, element, readAddress } from "./address.js";
import { updateCharts } from "./charts.js";

const POLL_MS = 3000;
const MAX_LOG_CHARACTERS = 2_000_000;
// A control makes these other parts of the address meaningless.
const RESETS = { x: { from: "", to: "" }, search: { page: "", others: "" }, step: { sample: "", loss: "", page: "" } };

const view = document.getElementById("view");
const problem = document.getElementById("problem");
let visit = new AbortController();
let shownPlace = null;

function pick(address, names) {
  return String(new URLSearchParams([...address].filter(([name]) => names.includes(name))));
}

// Return a function that gives the focus back to the same control, after the part's HTML has been replaced.
function rememberFocus(part) {
  const focused = document.activeElement;
  const listControls = () => [...part.querySelectorAll("a, button, input, select, summary")];
  const position = listControls().indexOf(focused);
  if (position < 0) return () => {};
  // Rows may change places, so a checkbox is found by its label.
  const isSame = (control, n) => (focused.ariaLabel ? control.ariaLabel === focused.ariaLabel : n === position);
  return () => listControls().find(isSame)?.focus({ preventScroll: true });
}

// Parts that have not changed stay, with their charts, their focus and what is selected in them.
function showParts(parts) {
  while (view.children.length > parts.length) view.lastChild.remove();
  parts.forEach((html, index) => {
    const part = view.children[index] ?? view.appendChild(element("div", ""));
    if (part.shownHtml === html) return;
    const scrolled = [...part.querySelectorAll(".scroll")].map((each) => each.scrollLeft);
    const opened = [...part.querySelectorAll("details")].map((each) => each.open);
    const restoreFocus = rememberFocus(part);
    part.innerHTML = part.shownHtml = html;
    part.querySelectorAll(".scroll").forEach((each, n) => scrolled[n] && (each.scrollLeft = scrolled[n]));
    part.querySelectorAll("details").forEach((each, n) => (each.open = opened[n] ?? each.open));
    restoreFocus();
  });
}

function showControls(address) {
  for (const control of view.querySelectorAll("input, select")) {
    const values = address.getAll(control.name);
    if (control.type === "checkbox") control.checked = values.includes(control.value);
    else if (control.options) control.value = values[0] ?? control.options[0].value;
    else if (control !== document.activeElement) control.value = values[0] ?? control.defaultValue;
  }
  document.getElementById("zoom-out")?.toggleAttribute("hidden", !address.has("from"));
  for (const link of view.querySelectorAll('a[href^="#job-"]')) {
    const job = link.getAttribute("href").slice("#job-".length);
    link.setAttribute("href", `#${new URLSearchParams({ run: address.get("run"), view: "jobs", job })}`);
  }
}

async function updateLog(log, signal) {
  const { text, offset, is_over } = await ask("log", `${log.dataset.query}&offset=${log.nextOffset ?? 0}`, signal);
  log.nextOffset = offset;
  log.isOver = is_over;
  if (!text) return;
  const isAtEnd = log.scrollHeight - log.scrollTop - log.clientHeight < 30;
  log.append(text);
  while (log.textContent.length > MAX_LOG_CHARACTERS) log.firstChild.remove();
  if (isAtEnd) log.scrollTop = log.scrollHeight;
}

// A step's samples do not change, and may take minutes, so they are asked for once and beside the polls.
async function updateSamples(place, address) {
  const wanted = address.has("step") ? pick(address, ["run", "job", "of", "step", "sample", "loss", "page"]) : "";
  if (wanted === (place.shown ?? "")) return;
  place.shown = wanted;
  place.request?.abort();
  const { signal } = (place.request = new AbortController());
  if (!wanted) return place.replaceChildren();
  const work = address.has("loss") ? "Loading a checkpoint and computing the losses" : "Reading the samples";
  place.replaceChildren(element("section", "", `${work} of step ${address.get("step")}…`));
  place.scrollIntoView({ block: "nearest" });
  try {
    place.innerHTML = (await ask("samples", address, signal)).html;
    place.querySelector("h2").scrollIntoView({ block: "center" });
  } catch (error) {
    if (!signal.aborted) place.replaceChildren(element("pre", "problem", error.message));
  }
}

// Return whether the server has more at once.
async function update(address, signal, tags) {
  const answer = await ask("view", address, signal, tags.view);
  if (answer) {
    tags.view = answer.tag;
    document.title = `${answer.title} · tokenmill`;
    const place = pick(address, ["run", "view", "task", "shard", "attempt", "rank", "reason", "file", "position"]);
    if (place !== shownPlace) {
      view.replaceChildren();
      scrollTo(0, 0);
    }
    shownPlace = place;
    showParts(answer.parts);
    showControls(address);
  }
  const [log, samples, charts] = ["log", "samples", "charts"].map((id) => view.querySelector(`#${id}`));
  if (log && !log.isOver) await updateLog(log, signal);
  if (!charts) return false;
  updateSamples(samples, address);
  return updateCharts(charts, address, signal, tags);
}

async function follow() {
  visit.abort();
  const { signal } = (visit = new AbortController());
  const address = readAddress();
  const tags = {};
  view.ariaBusy = "true";
  do {
    let hasMore = false;
    try {
      hasMore = await update(address, signal, tags);
      problem.hidden = true;
    } catch (error) {
      if (signal.aborted) return;
      if (!tags.view) view.replaceChildren(); // it would be the view of another address
      problem.textContent = error.message;
      problem.hidden = false;
    }
    if (signal.aborted) return;
    view.ariaBusy = "false";
    await new Promise((resolve) => setTimeout(resolve, hasMore ? 0 : POLL_MS));
  } while (!signal.aborted && !document.hidden);
}

function takeControl({ type: eventType, target: { name, value, type, checked } }) {
  if (eventType !== (type === "search" ? "input" : "change")) return;
  const others = readAddress().getAll(name).filter((each) => each !== value);
  const values = type !== "checkbox" ? value : checked ? [...others, value] : others;
  changeAddress({ ...RESETS[name], [name]: values }, { replace: true });
}

view.addEventListener("input", takeControl);
view.addEventListener("change", takeControl);
view.addEventListener("click", ({ target }) => {
  if (target.id === "zoom-out") changeAddress({ from: "", to: "" });
  if (target.matches(".pages a")) target.closest("section").scrollIntoView();
});
addEventListener("hashchange", follow);
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", follow);
document.addEventListener("visibilitychange", () => document.hidden || follow());
history.replaceState(null, "", location.pathname + location.hash); // the token is a cookie by now
follow();
