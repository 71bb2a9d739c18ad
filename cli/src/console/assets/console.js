// @ts-check
// Live updates, dialogs and command previews. The pages work without this script.

/** Pause between two updates of a visible page. */
const REFRESH_MS = 2000;
/** Pause in typing after which the command of a form is updated. */
const PREVIEW_MS = 150;

/**
 * Fetches a page of the console.
 * @param {string} url
 * @returns {Promise<{ page: Document, ok: boolean }>}
 */
async function load(url) {
  const response = await fetch(url);
  return { page: new DOMParser().parseFromString(await response.text(), "text/html"), ok: response.ok };
}

/**
 * Replaces the content of a live element. The keyboard focus, scroll positions and a selection of text survive.
 * @param {Element} current
 * @param {Element} next
 */
function update(current, next) {
  const selection = getSelection();
  if (selection && !selection.isCollapsed && selection.containsNode(current, true)) return;
  // A button that is replaced between press and release would lose the click.
  if (current.matches(":active")) return;

  const folds = next.querySelectorAll("details");
  current.querySelectorAll("details").forEach((fold, index) => folds[index]?.toggleAttribute("open", fold.open));
  if (current.innerHTML === next.innerHTML) return;

  const controls = () => [...current.querySelectorAll("a, button, summary, [tabindex]")];
  const focused = controls().findIndex((control) => control === document.activeElement);
  const target = document.activeElement?.getAttribute("href");
  const offsets = [...current.querySelectorAll(".table")].map((table) => table.scrollLeft);
  current.replaceChildren(...next.childNodes);
  current.querySelectorAll(".table").forEach((table, index) => (table.scrollLeft = offsets[index] ?? 0));
  if (focused < 0) return;

  // Rows may have moved, and the focus must not land on the button of another row.
  const isSame = (/** @type {Element | undefined} */ control) => control?.getAttribute("href") === target;
  const successor = [controls()[focused], ...controls()].find(isSame);
  if (successor instanceof HTMLElement) successor.focus({ preventScroll: true });
}

/**
 * Shows why the page is out of date, or removes that notice.
 * @param {string} [reason]
 */
function markStale(reason) {
  document.getElementById("stale")?.remove();
  if (!reason) return;
  const notice = document.createElement("div");
  notice.id = "stale";
  notice.className = "notice bad";
  notice.textContent = `This page is out of date since ${updated.toLocaleTimeString()}: ${reason}`;
  document.getElementById("problems")?.after(notice);
}

let updated = new Date();

async function refresh() {
  const url = document.body.dataset.refresh;
  if (url && !document.hidden) {
    try {
      const { page, ok } = await load(url);
      for (const next of page.querySelectorAll("[data-live][id]")) {
        const current = document.getElementById(next.id);
        if (current) update(current, next);
      }
      if (ok) updated = new Date();
      const failure = page.querySelector("main > .notice.bad strong") ?? page.body;
      markStale(ok ? undefined : (failure.textContent ?? ""));
    } catch {
      markStale("the console does not answer. Start unibusctl console again, and open the link that it prints.");
    }
  }
  setTimeout(refresh, REFRESH_MS);
}

/**
 * Shows the form that a link leads to in a dialog.
 * @param {HTMLAnchorElement} link
 */
async function openDialog(link) {
  const loaded = await load(link.href).catch(() => undefined);
  const content = loaded?.page.getElementById("action");
  if (!loaded || !content) return location.assign(link.href);
  if (document.querySelector("dialog")) return;

  const heading = document.createElement("h2");
  heading.id = "dialog-heading";
  heading.textContent = loaded.page.querySelector("h1")?.textContent ?? "";
  const dialog = document.createElement("dialog");
  dialog.setAttribute("aria-labelledby", heading.id);
  dialog.append(heading, ...content.childNodes);
  dialog.addEventListener("close", () => dialog.remove());
  document.body.append(dialog);
  dialog.showModal();
}

/**
 * Asks the console for the command that a form stands for now.
 * @param {HTMLFormElement} form
 */
async function preview(form) {
  const body = new URLSearchParams();
  for (const [name, value] of new FormData(form)) {
    if (typeof value === "string") body.append(name, value);
  }
  const request = ++previews;
  const response = await fetch(form.dataset.preview ?? "", { method: "POST", body }).catch(() => undefined);
  const line = response?.ok ? await response.text() : undefined;
  const command = form.querySelector(".preview .command");
  if (command && line && request === previews) command.textContent = line;
}

let previews = 0;
let previewTimer = 0;

document.addEventListener("input", ({ target }) => {
  const form = target instanceof Element ? target.closest("form[data-preview]") : null;
  if (!(form instanceof HTMLFormElement)) return;
  clearTimeout(previewTimer);
  previewTimer = setTimeout(() => void preview(form), PREVIEW_MS);
});

document.addEventListener("click", (event) => {
  const link = event.target instanceof Element ? event.target.closest("a") : null;
  if (!link || event.ctrlKey || event.metaKey || event.shiftKey) return;
  const dialog = link.closest("dialog");
  if (link.hasAttribute("data-dialog")) {
    event.preventDefault();
    void openDialog(link);
  } else if (dialog && link.hasAttribute("data-cancel")) {
    event.preventDefault();
    dialog.close();
  }
});

// Some commands wait for the cluster, so the button shows that its form is under way.
document.addEventListener("submit", ({ submitter, defaultPrevented }) => {
  if (!defaultPrevented && submitter?.closest("form.action")) submitter.classList.add("busy");
});

// The browser asks before it leaves a text that was typed and not submitted.
addEventListener("beforeunload", (event) => {
  const areas = [...document.querySelectorAll("textarea")];
  const isDraft = (/** @type {HTMLTextAreaElement} */ area) =>
    area.value !== area.defaultValue && !area.form?.querySelector(".busy");
  if (areas.some(isDraft)) event.preventDefault();
});

/**
 * Adds a button that copies the output of an action, such as a token or a credential bundle.
 * @param {Element} output
 */
function offerCopy(output) {
  const button = document.createElement("button");
  button.className = "button";
  button.textContent = "Copy";
  button.addEventListener("click", () => {
    navigator.clipboard.writeText(output.textContent ?? "").then(() => (button.textContent = "Copied"), reportError);
  });
  output.before(button);
}

document.querySelectorAll("#result pre").forEach(offerCopy);
document.querySelector("tr[aria-current]")?.scrollIntoView({ block: "center" });

setTimeout(refresh, REFRESH_MS);
