// The script of every page: live updates, copy buttons, lists in forms, the theme switch and one keyboard shortcut.
"use strict";

const REQUEST_TIMEOUT_MS = 20000;
const byId = (id) => document.getElementById(id);
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const keyOf = (node) => node.dataset?.key;

// Makes `node` equal to `wanted` with as few changes as possible, which keeps the focus and the selection.
function patch(node, wanted) {
  if (node.nodeName !== wanted.nodeName) return node.replaceWith(wanted);
  if (node.nodeType !== Node.ELEMENT_NODE) {
    if (node.nodeValue !== wanted.nodeValue) node.nodeValue = wanted.nodeValue;
    return;
  }
  if (node.dataset.url && node.dataset.url === wanted.dataset.url) return; // It is updated from its own URL.
  if (node.checked) return; // A selection keeps the value that the user saw, such as the digest of a tag.
  for (const name of node.getAttributeNames()) {
    if (!wanted.hasAttribute(name) && !["open", "data-copied"].includes(name)) node.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  }
  patchChildren(node, wanted);
}

// A child with `data-key` is matched by that key, so that a new row does not change what the focused row means.
function patchChildren(node, wanted) {
  const children = [...wanted.childNodes];
  const keys = new Set(children.map(keyOf));
  for (const old of [...node.children]) if (keyOf(old) && !keys.has(keyOf(old))) old.remove();
  const keyed = new Map([...node.children].filter(keyOf).map((old) => [keyOf(old), old]));
  children.forEach((child, index) => {
    const current = node.childNodes[index];
    const old = keyOf(child) ? keyed.get(keyOf(child)) : current && !keyOf(current) ? current : null;
    if (!old) return node.insertBefore(child, current ?? null);
    // Removing whitespace is better than moving the row, which would lose the focus.
    while (old !== node.childNodes[index] && node.childNodes[index].nodeType === Node.TEXT_NODE) {
      node.childNodes[index].remove();
    }
    if (old !== node.childNodes[index]) node.insertBefore(old, node.childNodes[index]);
    patch(old, child);
  });
  while (node.childNodes.length > children.length) node.lastChild.remove();
}

// Fetches an element's page again every `data-refresh` seconds, and copies the element from it.
async function keepUpdated(element) {
  const isMain = !element.dataset.url;
  let seconds = element.querySelector("[data-waiting]") ? 0 : element.dataset.refresh;
  while (seconds !== undefined) {
    await sleep(1000 * seconds);
    while (document.hidden) await sleep(500);
    seconds = element.dataset.refresh;
    let isUpdated = false;
    try {
      const options = { headers: { "meridian-live": "1" }, signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) };
      const response = await fetch(element.dataset.url ?? location.href, options);
      // The login has ended, or the user may no longer see the page.
      if (isMain && (response.redirected || [400, 401, 403, 404].includes(response.status))) return location.reload();
      const page = new DOMParser().parseFromString(await response.text(), "text/html");
      const wanted = response.ok && page.getElementById(element.id);
      if (wanted) {
        const focused = document.activeElement;
        patchChildren(element, wanted);
        if (focused !== document.activeElement) focused.focus({ preventScroll: true }); // Its row has moved.
        isUpdated = true;
        element.dispatchEvent(new Event("updated"));
      }
      if (wanted && isMain) {
        patchChildren(byId("staleness"), page.getElementById("staleness"));
        seconds = wanted.dataset.refresh;
      }
    } catch {
      // The region is down or unreachable. DNS may send the next request to another one.
    }
    if (isMain) byId("offline").hidden = isUpdated;
    else if (!isUpdated) showFailure(element);
  }
}

// Replaces the old content of a part of a page that could not be updated.
function showFailure(element) {
  for (const part of element.querySelectorAll("[data-failure]")) part.textContent = part.dataset.failure;
}

async function copy(button) {
  if (navigator.clipboard) {
    await navigator.clipboard.writeText(button.dataset.copy);
  } else {
    // Without HTTPS, browsers offer only the older interface.
    const fill = (event) => {
      event.clipboardData.setData("text/plain", button.dataset.copy);
      event.preventDefault();
    };
    document.addEventListener("copy", fill, { once: true });
    document.execCommand("copy");
  }
  button.dataset.copied = byId("announcement").textContent = "Copied";
  await sleep(1500);
  delete button.dataset.copied;
  byId("announcement").textContent = "";
}

function switchTheme() {
  const root = document.documentElement;
  const isDark = root.dataset.theme ? root.dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  root.dataset.theme = isDark ? "light" : "dark";
  const secure = location.protocol === "https:" ? "; secure" : "";
  document.cookie = `meridian_theme=${root.dataset.theme}; path=/ui; max-age=31536000; samesite=lax${secure}`;
}

// Adds a row to a list in a form. The template before the button has "new" in place of the row's number.
function addRow(button) {
  const template = button.previousElementSibling;
  const key = button.dataset.addRow;
  const number = button.dataset.next++;
  template.insertAdjacentHTML("beforebegin", template.innerHTML.replaceAll(`${key}[new]`, `${key}[${number}]`));
  template.previousElementSibling.querySelector("input:not([type=hidden]), textarea, select").focus();
}

function removeRow(button) {
  const row = button.closest(".row");
  row.parentElement.querySelector(":scope > [data-add-row]").focus();
  row.remove();
}

// Moves the value of the picker before the button into its list.
function addLine(button) {
  const picker = button.previousElementSibling;
  const list = byId(button.dataset.addLine);
  const lines = [...list.value.split("\n"), picker.value].filter(Boolean);
  list.value = lines.join("\n");
  list.rows = Math.min(lines.length + 1, 12);
  picker.value = "";
  picker.focus();
}

// A second submission would discard the response to the first, which can have a secret.
let submittedAt = -Infinity;
function submitOnce(event) {
  if (event.target.getAttribute("method") !== "post") return;
  if (event.timeStamp - submittedAt < REQUEST_TIMEOUT_MS) event.preventDefault();
  else submittedAt = event.timeStamp;
}

byId("editor")?.addEventListener("click", (event) => {
  for (const [name, edit] of Object.entries({ addRow, removeRow, addLine })) {
    if (!(name in event.target.dataset)) continue;
    edit(event.target);
    byId("editor").dispatchEvent(new Event("input"));
  }
});
byId("editor")?.addEventListener("input", () => {
  byId("yaml-text")?.remove();
  byId("show-yaml").hidden = false;
});
// This page answers a refused form. Its links, forms and updates need its own address.
if (byId("main").dataset.page) history.replaceState(null, "", byId("main").dataset.page);
document.addEventListener("submit", submitOnce);
// The second click of a double click could otherwise confirm the question that the first one has opened.
document.addEventListener("click", (event) => {
  if (event.detail > 1 && event.target.closest("button")?.type === "submit") event.preventDefault();
});
addEventListener("pageshow", () => (submittedAt = -Infinity));
document.querySelectorAll("[data-refresh]").forEach(keepUpdated);
byId("next-step")?.submit(); // A change that takes several requests continues without a click.
byId("theme").addEventListener("click", switchTheme);
document.addEventListener("click", (event) => {
  const button = event.target.closest("[data-copy]");
  if (button) copy(button).catch(() => prompt("The browser refused to copy. Copy this text yourself:", button.dataset.copy));
});
document.addEventListener("keydown", (event) => {
  const search = document.querySelector("input[type=search]");
  if (event.key === "/" && search && !event.target.matches("input, textarea, select")) {
    event.preventDefault();
    search.focus();
  }
});
// After an edit, the preview no longer shows what would be applied.
for (const id of ["editor", "pasted"]) byId(id)?.addEventListener("input", () => byId("preview")?.remove());
// Reloading a page with a new secret must not send its form again, and the Back button must not show the secret.
const secretPage = document.querySelector("[data-location]");
if (secretPage) history.replaceState(null, "", secretPage.dataset.location);
if (secretPage) addEventListener("pagehide", () => secretPage.replaceChildren("The secret cannot be shown again."));
