"use strict"
const FALLBACK_SAMPLING = {temperature: 0.7, top_p: 0.95}
const MAX_COMPLETION_TOKENS = 256
const MIN_TIMED_MILLISECONDS = 10  // a quicker answer has arrived in one piece
const sleep = (milliseconds) => new Promise((resolve) => setTimeout(resolve, milliseconds))
const at = (id) => document.getElementById(id)

// Pairs of a message and its answer. New chat replaces the array, so a late answer cannot enter the new one.
let messages = []
// The AbortController of the answer that is being generated
let running = null
// Sampling options of requests. The server fills in the model's own defaults for those that are left out.
let sampling = {}

function element(tag, className = "", text = "") {
  return Object.assign(document.createElement(tag), {className, textContent: text})
}

function copyButton(getText) {
  const button = element("button", "copy", "Copy")
  button.hidden = !navigator.clipboard  // it exists only on localhost and with HTTPS
  button.onclick = async () => {
    button.textContent = await navigator.clipboard.writeText(getText()).then(() => "Copied", () => "Not allowed")
    setTimeout(() => { button.textContent = "Copy" }, 1500)
  }
  return button
}

// ---- Requests

async function request(path, body, signal) {
  const key = sessionStorage.getItem("key")
  const headers = {"Content-Type": "application/json", ...(key && {Authorization: "Bearer " + key})}
  const options = {method: body ? "POST" : "GET", body: JSON.stringify(body), headers, signal}
  const response = await fetch(path, options).catch(() => {
    throw new Error("The server does not answer.")
  })
  if (response.ok) return response
  if (response.status === 401 && !at("login").open) {
    at("key-label").textContent = key ? "The key is wrong. Enter it again." : "This server needs its API key."
    at("login").showModal()
  }
  const {error} = await response.json().catch(() => ({}))
  throw new Error(error?.message || error || `The server answered ${response.status}.`)
}

const requestJson = async (...parts) => (await request(...parts)).json()

// The first choice of each server-sent event of an answer; its length and speed go into the element `speed`.
async function* choices(path, body, signal, speed) {
  const chosen = at("temperature").value === "" ? {} : {temperature: at("temperature").valueAsNumber}
  const options = {stream: true, stream_options: {include_usage: true}, ...sampling, ...chosen}
  const response = await request(path, {...body, ...options}, signal)
  let firstTokenAt
  speed.textContent = ""
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader()
  for (let rest = ""; ;) {
    const part = await reader.read().catch(() => ({done: true}))
    if (part.done) throw new Error("The connection ended before the answer did.")
    const lines = (rest + part.value).split("\n")
    rest = lines.pop()
    for (const line of lines.filter((each) => each.startsWith("data: "))) {
      if (line === "data: [DONE]") return
      const event = JSON.parse(line.slice("data: ".length))
      if (event.error) throw new Error(event.error.message)
      const [choice] = event.choices
      if (choice?.text || choice?.delta?.content || choice?.delta?.reasoning) firstTokenAt ??= performance.now()
      if (event.usage) speed.textContent = describeSpeed(event.usage.completion_tokens, performance.now() - firstTokenAt)
      if (choice) yield choice
    }
  }
}

// The time counts from the first token, so it leaves out the queue and the prefill.
function describeSpeed(numTokens, milliseconds) {
  if (numTokens === 1) return "1 token"
  const rate = milliseconds >= MIN_TIMED_MILLISECONDS ? `, ${(1000 * (numTokens - 1) / milliseconds).toFixed(1)} tokens/s` : ""
  return `${numTokens} tokens${rate}`
}

// ---- Markdown

function withCodeBar(pre) {
  const box = element("div", "code"), bar = element("div")
  bar.append(element("span", "", pre.firstChild.className.replace("language-", "") || "text"))
  bar.append(copyButton(() => pre.textContent))
  pre.replaceWith(box)
  box.append(bar, pre)
}

// Text that the server renders as it grows, one request at a time; plain text if that fails
class MarkdownView {
  node = element("div", "answer")
  #text = ""
  #shown = ""
  #blocks = []
  #rendering = null

  show(text) {
    this.#text = text
    if (text !== this.#shown) this.#rendering ??= this.#render()
  }

  // A busy server may have had no slot for rendering while the answer held one.
  async finish() {
    await Promise.all([this.#rendering, sleep(200)])
    if (!this.node.querySelector(".plain")) return
    this.#shown = ""
    this.show(this.#text)
  }

  async #render() {
    while (this.#shown !== this.#text) {
      const text = this.#text
      const {html} = await requestJson("markdown", {text}, AbortSignal.timeout(10000)).catch(() => ({}))
      const parsed = element("template")
      if (html) parsed.innerHTML = html
      else parsed.content.append(element("p", "plain", text))
      this.#replace(parsed.content)
      this.#shown = text
      // rendering takes the server's time from decoding, and more of it for a long text
      await sleep(50 + Math.min(text.length / 100, 1000))
    }
    this.#rendering = null
  }

  // Blocks that have not changed stay, and with them a selection.
  #replace(content) {
    const blocks = [...content.children].map((block) => block.outerHTML)
    let numKept = 0
    while (numKept < blocks.length && blocks[numKept] === this.#blocks[numKept]) numKept++
    this.#blocks = blocks
    for (const link of content.querySelectorAll("a")) Object.assign(link, {target: "_blank", rel: "noopener noreferrer"})
    content.querySelectorAll("pre").forEach(withCodeBar)
    for (const block of [...this.node.children].slice(numKept)) block.remove()
    this.node.append(...[...content.children].slice(numKept))
  }
}

// ---- Turns: `generate` fills the turn and returns a note on its end; `text` is the answer so far

class Turn {
  node = element("section", "turn")
  note = element("p", "note")
  speed = element("span", "speed")
  actions = element("div", "actions")
  text = ""
  // The pair that the turn has added to `messages`
  messages = []
  // The turn that this one regenerates, until this one has an answer
  replaced = null

  constructor(prompt) {
    this.prompt = prompt
    this.node.turn = this
    const again = element("button", "again", "Regenerate")
    again.onclick = () => mayRun() && regenerate(this)
    this.actions.append(again, copyButton(() => this.text), this.speed)
  }

  save() {
    return {prompt: this.prompt, text: this.text, note: this.note.textContent, speed: this.speed.textContent}
  }

  restore(saved) {
    this.text = saved.text
    this.note.textContent = saved.note
    this.speed.textContent = saved.speed
  }
}

class ChatTurn extends Turn {
  #reasoning = element("details", "reasoning")
  #view = new MarkdownView()
  #raw = element("div", "raw")

  constructor(prompt) {
    super(prompt)
    this.#reasoning.hidden = true
    this.#reasoning.append(element("summary", "", "Reasoning…"), element("div"))
    const toggle = element("button", "show-raw", "Raw")
    toggle.title = "Show exactly what the model wrote"
    const showRaw = (isRaw) => {
      toggle.ariaPressed = String(isRaw)
      this.#raw.textContent = isRaw ? this.text : ""
      this.#raw.hidden = !isRaw
      this.#view.node.hidden = isRaw
    }
    showRaw(false)
    toggle.onclick = () => showRaw(this.#raw.hidden)
    this.speed.before(toggle)
    this.node.append(element("div", "user", prompt), this.#reasoning, this.#view.node, this.#raw, this.note, this.actions)
  }

  save() {
    return {...super.save(), mode: "chat", reasoning: this.#reasoning.lastChild.textContent}
  }

  restore(saved) {
    super.restore(saved)
    this.#reasoning.lastChild.textContent = saved.reasoning
    this.#reasoning.hidden = !saved.reasoning
    this.#view.show(this.text)
    this.#end(messages)
  }

  #end(history) {
    this.#reasoning.firstChild.textContent = "Reasoning"
    this.#view.finish()
    // many templates refuse roles that do not alternate
    if (this.text.trim()) this.messages = [{role: "user", content: this.prompt}, {role: "assistant", content: this.text}]
    else this.text = ""
    history.push(...this.messages)
  }

  async generate(signal) {
    const history = messages, asked = {role: "user", content: this.prompt}
    const [summary, thoughts] = this.#reasoning.children
    let reason
    try {
      const system = at("system").value.trim() ? [{role: "system", content: at("system").value}] : []
      const body = {messages: [...system, ...history, asked]}
      for await (const {delta, finish_reason} of choices("v1/chat/completions", body, signal, this.speed)) {
        if (delta.reasoning) {
          thoughts.append(delta.reasoning)
          this.#reasoning.hidden = false
        }
        this.text += delta.content || ""
        if (this.text.trim()) {
          summary.textContent = "Reasoning"
          this.#view.show(this.text)
        }
        reason = finish_reason || reason
      }
    } finally {
      this.#end(history)
    }
    return reason === "length" ? "The answer has reached the limit on tokens." : ""
  }
}

class CompletionTurn extends Turn {
  #answer = element("span", "answer")
  #more = element("button", "more", "Continue")

  constructor(prompt) {
    super(prompt)
    const box = element("div", "completion")
    box.append(element("span", "prompt", prompt), this.#answer)
    this.#more.onclick = () => mayRun() && run(this)
    this.actions.prepend(this.#more)
    this.node.append(box, this.note, this.actions)
  }

  save() {
    return {...super.save(), mode: "completion", isOver: this.#more.hidden && this.node.ariaBusy !== "true"}
  }

  restore(saved) {
    super.restore(saved)
    this.#answer.textContent = this.text
    this.#more.hidden = saved.isOver
  }

  async generate(signal) {
    const prompt = this.prompt + this.text
    let reason
    this.#more.hidden = true
    try {
      const {count, max_model_len} = await requestJson("tokenize", {prompt}, signal)
      const max_tokens = Math.max(1, Math.min(MAX_COMPLETION_TOKENS, max_model_len - count))
      for await (const choice of choices("v1/completions", {prompt, max_tokens}, signal, this.speed)) {
        this.text += choice.text
        this.#answer.append(choice.text)
        reason = choice.finish_reason || reason
      }
    } finally {
      this.#more.hidden = !this.text || reason === "stop"
    }
    return reason === "stop" ? "End of the text." : ""
  }
}

function regenerate(old) {
  const turn = new old.constructor(old.prompt)
  turn.replaced = old
  messages.length -= old.messages.length
  old.node.replaceWith(turn.node)
  at("text").focus()
  run(turn, () => {  // without a new answer the old one stays
    messages.push(...old.messages)
    old.note.replaceWith(old.note = turn.note)
    turn.node.replaceWith(old.node)
  })
}

function takeBack(turn) {
  turn.node.classList.add("unanswered")
  setText([turn.prompt, at("text").value].filter(Boolean).join("\n"))
}

function mayRun() {
  if (!at("temperature").validity.valid) showSettings(true)
  return !running && at("temperature").reportValidity()
}

async function run(turn, onNoAnswer = takeBack) {
  const controller = new AbortController()
  setRunning(controller)
  follows = true
  turn.node.ariaBusy = "true"
  turn.note.replaceWith(turn.note = element("p", "note"))
  try {
    turn.note.textContent = await turn.generate(controller.signal)
  } catch (error) {
    turn.note.textContent = controller.signal.aborted ? "Stopped." : error.message
    turn.note.classList.toggle("error", !controller.signal.aborted)
  }
  turn.node.ariaBusy = "false"
  if (running !== controller) return  // after New chat
  setRunning(null)
  if (turn.text) return
  turn.note.textContent ||= "The model gave no answer."
  onNoAnswer(turn)
}

function setRunning(controller) {
  running = controller
  at("send").textContent = controller ? "Stop" : "Send"
}

function setText(text) {
  at("text").value = text
  fitText()
}

function fitText() {
  const box = at("text")
  box.style.height = "auto"
  box.style.height = box.scrollHeight + "px"
}

function send() {
  const text = at("text").value
  if (!text.trim() || !mayRun()) return
  const turn = at("mode").value === "chat" ? new ChatTurn(text.trim()) : new CompletionTurn(text)
  setText("")
  at("talk").querySelector(".unanswered")?.remove()
  at("talk").append(turn.node)
  run(turn)
}

function newChat() {
  running?.abort()
  setRunning(null)
  messages = []
  at("talk").replaceChildren()
  at("text").focus()
}

// ---- The conversation and the settings stay in the tab's storage, so that they survive a reload

const SAVED_FIELDS = ["mode", "system", "temperature", "text"]

function saveSession() {
  const fields = Object.fromEntries(SAVED_FIELDS.map((id) => [id, at(id).value]))
  const turns = []
  for (const {turn} of at("talk").querySelectorAll(".turn:not(.unanswered)")) {
    const answered = turn.text.trim() ? turn : turn.replaced
    if (answered) turns.push(answered.save())
    else fields.text = [turn.prompt, fields.text].filter(Boolean).join("\n")
  }
  sessionStorage.setItem("session", JSON.stringify({fields, turns}))
}

function restoreSession() {
  const {fields = {}, turns = []} = JSON.parse(sessionStorage.getItem("session")) ?? {}
  for (const [id, value] of Object.entries(fields)) at(id).value = value
  fitText()
  for (const saved of turns) {
    const turn = saved.mode === "chat" ? new ChatTurn(saved.prompt) : new CompletionTurn(saved.prompt)
    turn.restore(saved)
    at("talk").append(turn.node)
  }
}

// ---- Scrolling: the view follows the answer until the user scrolls up

const view = at("view")
let follows = true, lastTop = 0
const isAtEnd = () => view.scrollHeight - view.scrollTop - view.clientHeight < 4

function follow() {
  if (follows) view.scrollTop = view.scrollHeight
  lastTop = view.scrollTop
  at("latest").hidden = isAtEnd()
}

view.onscroll = () => {
  follows = isAtEnd() || (follows && view.scrollTop >= lastTop)
  lastTop = view.scrollTop
  at("latest").hidden = isAtEnd()
}
view.onclick = (event) => {  // reasoning that is unfolded stays in view
  if (event.target.matches("summary") && !event.target.closest("[aria-busy=true]")) follows = false
}
at("latest").onclick = () => {
  follows = true
  follow()
}
const sizes = new ResizeObserver(follow)
sizes.observe(view)
sizes.observe(at("talk"))

// ---- Controls

function showSettings(isShown) {
  at("settings").hidden = !isShown
  at("show-settings").ariaExpanded = String(isShown)
}

function showMode() {
  const isChat = at("mode").value === "chat"
  const why = at("mode").options[0].disabled ? "This model has no chat template. " : ""
  at("system-field").hidden = !isChat
  at("text").placeholder = isChat ? "Write a message" : "Begin a text"
  at("hint").textContent = isChat
    ? "Enter sends a message; Shift+Enter begins a new line."
    : why + "Write the beginning of a text, and the model continues it."
}

async function connect() {
  const models = await requestJson("v1/models"), tokenizer = await requestJson("tokenizer_info")
  document.title = at("model").title = at("model").textContent = models.data[0].id
  const own = models.data[0].sampling_defaults || {}
  sampling = "temperature" in own ? {} : {...FALLBACK_SAMPLING, ...own}
  at("temperature").placeholder = own.temperature ?? sampling.temperature
  at("mode").options[0].disabled = !tokenizer.chat_template
  if (!tokenizer.chat_template) at("mode").value = "completion"
  showMode()
}

const start = () => connect().catch((error) => { at("hint").textContent = error.message })

at("form").onsubmit = (event) => {
  event.preventDefault()
  if (running) running.abort()
  else send()
  at("text").focus()
}
// Send and Stop are one button, so the second click of a double click would undo the first.
at("send").onclick = (event) => {
  if (event.detail < 2) return
  event.preventDefault()
  at("text").focus()
}
at("text").oninput = fitText
at("text").onkeydown = (event) => {
  if (event.key !== "Enter" || event.shiftKey || event.isComposing) return
  event.preventDefault()
  send()
}
at("reset").onclick = newChat
at("show-settings").onclick = () => showSettings(at("settings").hidden)
at("mode").onchange = showMode
at("key-form").onsubmit = (event) => {
  event.preventDefault()
  sessionStorage.setItem("key", at("key").value.trim())
  at("key").value = ""
  at("login").close()
  start()
}
addEventListener("pagehide", saveSession)
document.addEventListener("visibilitychange", saveSession)  // a browser may discard a hidden tab
restoreSession()
showMode()
start()
