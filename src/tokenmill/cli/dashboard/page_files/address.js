// The state of a view is the part of its address after "#", so that every view can be shared.

export function readAddress() {
  return new URLSearchParams(location.hash.slice(1));
}

// Set names to a value or to a list of values; an empty one removes its name.
export function changeAddress(changes, { replace = false } = {}) {
  const address = readAddress();
  for (const [name, values] of Object.entries(changes)) {
    address.delete(name);
    for (const value of [values].flat()) {
      if (value !== "") address.append(name, value);
    }
  }
  if (replace) location.replace(`#${address}`);
  else location.hash = `#${address}`;
}

// Return the server's answer with its tag, or null if it still has the given tag.
export async function ask(route, query, signal, knownTag = "") {
  const headers = knownTag ? { "If-None-Match": knownTag } : {};
  const response = await fetch(`api/${route}?${query}`, { headers, signal }).catch(() => {
    throw new Error("The server does not answer, so this page is out of date. Check tokenmill ui and the tunnel.");
  });
  if (response.status === 304) return null;
  if (response.status === 401) throw new Error("The server has a new token. Open the address that it printed.");
  if (!response.ok) throw new Error(await response.text());
  const answer = await response.json();
  signal.throwIfAborted();
  return { ...answer, tag: response.headers.get("ETag") };
}

export function element(name, className, text = "") {
  return Object.assign(document.createElement(name), { className, textContent: text });
}
