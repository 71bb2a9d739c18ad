// @ts-check
// The live tail, the progress of a search, and the input of a conversation. The pages work without this script.

/** Pause before a broken stream is opened again. */
const RECONNECT_MS = 1000;
/** Number of matches after which a search waits for the user. */
const MATCHES_MAX = 200;

/**
 * The data of the event `rows`.
 * @typedef {{ html: string, shown: number, skipped: number, after: string }} Rows
 */

/**
 * Finds an element that the page is known to have.
 * @param {ParentNode} parent
 * @param {string} selector
 * @returns {HTMLElement}
 */
function part(parent, selector) {
  const element = parent.querySelector(selector);
  if (!(element instanceof HTMLElement)) throw new Error(`the page has no ${selector}`);
  return element;
}

/**
 * Parses markup that the console has rendered and escaped.
 * @param {string} html
 * @returns {DocumentFragment}
 */
function fragment(html) {
  const template = document.createElement("template");
  template.innerHTML = html;
  return template.content;
}

/**
 * @param {string} text
 * @returns {HTMLElement}
 */
function problem(text) {
  const notice = document.createElement("div");
  notice.className = "notice bad";
  notice.textContent = text;
  return notice;
}

/**
 * Fetches a page of the console. Returns nothing if the console does not answer.
 * @param {string} url
 * @param {RequestInit} options
 * @returns {Promise<Document | undefined>}
 */
async function load(url, options) {
  try {
    return new DOMParser().parseFromString(await (await fetch(url, options)).text(), "text/html");
  } catch {
    return undefined;
  }
}

/** Adds new messages to the page while its tab is visible, and continues where it has stopped. */
class Tail {
  /** @type {EventSource | undefined} */
  source = undefined;
  isPaused = false;
  hasEnded = false;
  arrived = 0;
  skipped = 0;
  timer = 0;

  /** @param {HTMLElement} controls */
  constructor(controls) {
    this.controls = controls;
    this.button = part(controls, "button");
    this.rows = part(document, ".feed tbody, .feed ol");
    this.isNewestFirst = this.rows.tagName === "TBODY";
    this.after = controls.dataset.after ?? "";

    this.button.addEventListener("click", () => this.setPaused(!this.isPaused));
    // A browser has only six connections to the console, so a hidden tab gives up its own.
    document.addEventListener("visibilitychange", () => this.connect());
    controls.hidden = false;
  }

  /** @param {boolean} isPaused */
  setPaused(isPaused) {
    if (isPaused === this.isPaused) return;
    this.isPaused = isPaused;
    this.button.textContent = isPaused ? "Resume" : "Pause";
    this.connect();
  }

  /** Closes the stream, and opens another one if messages are wanted. */
  connect() {
    this.close();
    if (this.hasEnded) return;
    if (this.isPaused || document.hidden) {
      const isLossy = "ephemeral" in this.controls.dataset;
      return this.show("neutral", isLossy ? "Paused: messages are missed" : "Paused");
    }

    const url = new URL(this.controls.dataset.url ?? "", document.baseURI);
    url.searchParams.set("after", this.after);
    this.source = new EventSource(url);
    this.source.addEventListener("rows", ({ data }) => this.add(JSON.parse(data)));
    this.source.addEventListener("end", ({ data }) => this.end(JSON.parse(data).html));
    this.source.addEventListener("state", ({ data }) => {
      if (JSON.parse(data) === "live") this.show("good", "Live");
      else this.show("warning", "Waiting for the cluster");
    });
    // The browser's own reconnect would begin at the old position.
    this.source.addEventListener("error", () => {
      this.close();
      this.show("warning", "Reconnecting");
      this.timer = setTimeout(() => this.connect(), RECONNECT_MS);
    });
  }

  close() {
    clearTimeout(this.timer);
    this.source?.close();
  }

  /** @param {Rows} event */
  add({ html, shown, skipped, after }) {
    const rows = [...fragment(html).children];
    // The page never has a gap, so the rows before skipped messages go.
    if (skipped > 0) this.rows.replaceChildren();
    if (this.isNewestFirst) this.rows.prepend(...rows.reverse());
    else this.rows.append(...rows);

    const oldest = () => (this.isNewestFirst ? this.rows.lastElementChild : this.rows.firstElementChild);
    const excess = this.rows.childElementCount - Number(this.controls.dataset.rowsMax);
    for (let removed = 0; removed < excess; removed++) oldest()?.remove();
    if (skipped > 0 || excess > 0) this.linkOlder(oldest());

    this.after = after;
    this.arrived += shown + skipped;
    this.skipped += skipped;
    const skips = this.skipped > 0 ? `, ${this.skipped.toLocaleString("en")} of them skipped` : "";
    part(this.controls, ".muted").textContent = `${this.arrived.toLocaleString("en")} new${skips}`;
  }

  /**
   * Makes the link to older messages continue before the oldest row that is left.
   * @param {Element | null} oldest
   */
  linkOlder(oldest) {
    const sequence = oldest?.getAttribute("data-sequence");
    if (!sequence) return;
    const link = part(document, "#older");
    const url = new URL(link.getAttribute("href") ?? "", document.baseURI);
    url.searchParams.set("before", sequence);
    link.setAttribute("href", url.href);
    link.hidden = false;
  }

  /** @param {string} html */
  end(html) {
    this.hasEnded = true;
    this.close();
    this.show("bad", "Ended");
    this.button.hidden = true;
    part(document, ".feed").prepend(fragment(html));
  }

  /**
   * @param {string} tone
   * @param {string} text
   */
  show(tone, text) {
    const badge = part(this.controls, ".badge");
    badge.className = `badge ${tone}`;
    // Screen readers announce each change of the text.
    if (badge.textContent !== text) badge.textContent = text;
  }
}

/**
 * Follows the links of a search from slice to slice, until it is complete, has many matches, or is cancelled.
 * @param {HTMLElement} search
 * @param {HTMLAnchorElement} link
 */
async function continueSearch(search, link) {
  const rows = part(document, ".feed tbody");
  const cancel = part(search, "button");
  const request = new AbortController();
  cancel.onclick = () => request.abort();

  document.querySelector(".feed > .notice")?.remove();
  swap(link, cancel);
  while (link.isConnected && rows.childElementCount < MATCHES_MAX) {
    const page = await load(link.href, { signal: request.signal });
    if (request.signal.aborted) break;
    const progress = page?.getElementById("search");
    if (!page || !progress) {
      search.after(page?.querySelector("main > .notice.bad") ?? problem("The console does not answer."));
      break;
    }
    rows.append(...part(page, ".feed tbody").children);
    part(search, "p").replaceChildren(...part(progress, "p").childNodes);
    const next = progress.querySelector("a[rel=next]")?.getAttribute("href");
    if (next) link.href = next;
    else link.remove();
  }
  swap(cancel, link);
}

/**
 * Shows one control in place of another, and passes on the keyboard focus.
 * @param {HTMLElement} current
 * @param {HTMLElement} next
 */
function swap(current, next) {
  next.hidden = false;
  if (document.activeElement === current) next.focus();
  current.hidden = true;
}

/** @param {HTMLElement} search */
function enhanceSearch(search) {
  const link = search.querySelector("a[rel=next]");
  if (!(link instanceof HTMLAnchorElement)) return;
  link.addEventListener("click", (event) => {
    // A full page gives way to a new one.
    if (part(document, ".feed tbody").childElementCount >= MATCHES_MAX) return;
    event.preventDefault();
    void continueSearch(search, link);
  });
  void continueSearch(search, link);
}

/**
 * Sends a message of a live conversation without leaving the page. The message then arrives through the tail.
 * @param {HTMLFormElement} form
 * @param {URLSearchParams} fields
 */
async function send(form, fields) {
  const page = await load(form.action, { method: "POST", body: fields });
  const failure = page?.querySelector("#result > .bad, #action > .bad, main > .notice.bad");
  if (!failure && page?.getElementById("composer")) return;

  const notice = failure ?? problem("The console does not answer. The message may have been sent.");
  const text = document.createElement("pre");
  text.textContent = `Your message: ${fields.get("body") ?? ""}`;
  notice.append(text);
  form.before(notice);
}

/**
 * @param {HTMLFormElement} form
 * @returns {URLSearchParams}
 */
function textFieldsOf(form) {
  const fields = new URLSearchParams();
  for (const [name, value] of new FormData(form)) {
    if (typeof value === "string") fields.append(name, value);
  }
  return fields;
}

/**
 * Makes the composer's next message a reply to the quoted one, or an ordinary message. What the user has typed stays.
 * @param {HTMLElement} composer
 * @param {Element | null} quote
 * @param {string} headers
 */
function setReply(composer, quote, headers) {
  composer.querySelector(".quote")?.remove();
  if (quote) composer.prepend(quote);
  part(composer, "[name='fixed.header']").setAttribute("value", headers);
  const input = part(composer, "textarea");
  input.focus();
  // This updates the command below the input.
  input.dispatchEvent(new Event("input", { bubbles: true }));
}

/**
 * Follows a link that begins or cancels a reply, without leaving the page.
 * @param {HTMLElement} composer
 * @param {HTMLAnchorElement} link
 */
async function followReplyLink(composer, link) {
  const next = (await load(link.href, {}))?.getElementById("composer");
  const headers = next?.querySelector("[name='fixed.header']")?.getAttribute("value");
  // The linked page says why there can be no reply.
  if (!next || typeof headers !== "string") return location.assign(link.href);
  setReply(composer, next.querySelector(".quote"), headers);
}

/**
 * @param {HTMLElement} composer
 * @param {Tail} tail
 */
function enhanceComposer(composer, tail) {
  let queue = Promise.resolve();
  let unsent = 0;
  document.addEventListener("click", (event) => {
    const link = event.target instanceof Element ? event.target.closest("a.reply") : null;
    if (!(link instanceof HTMLAnchorElement) || event.ctrlKey || event.metaKey || event.shiftKey) return;
    event.preventDefault();
    void followReplyLink(composer, link);
  });
  composer.addEventListener("submit", (event) => {
    const form = event.target;
    if (!(form instanceof HTMLFormElement)) return;
    event.preventDefault();
    const fields = textFieldsOf(form);
    // The input is emptied at once, so a second click sends nothing, and the same text again is a new message.
    fields.set("_id", crypto.randomUUID());
    form.reset();
    setReply(composer, null, composer.dataset.headers ?? "");
    history.replaceState(null, "", new URL(fields.get("_back") ?? "", document.baseURI));
    tail.setPaused(false);
    part(document, ".scroller").scrollTop = 0;

    const count = (/** @type {number} */ change) => {
      unsent += change;
      part(form, "button").classList.toggle("busy", unsent > 0);
    };
    count(1);
    queue = queue.then(() => send(form, fields)).catch(reportError).then(() => count(-1));
  });
  addEventListener("beforeunload", (event) => {
    if (unsent > 0) event.preventDefault();
  });
  composer.addEventListener("keydown", (event) => {
    const { target, key, shiftKey, isComposing } = event;
    if (!(target instanceof HTMLTextAreaElement) || key !== "Enter" || shiftKey || isComposing) return;
    event.preventDefault();
    target.form?.querySelector("button")?.click();
  });
  if (composer.querySelector(".quote")) composer.querySelector("textarea")?.focus();
}

/**
 * Submits a dialog without loading the page again, which would miss the message in an ephemeral room.
 * @param {HTMLDialogElement} dialog
 * @param {HTMLFormElement} form
 */
async function submitInPlace(dialog, form) {
  const button = part(form, "button");
  button.classList.add("busy");
  const page = await load(form.action, { method: "POST", body: textFieldsOf(form) });
  button.classList.remove("busy");

  const result = page?.querySelector("main > #result");
  if (!result) {
    const failure = page?.querySelector("#result > .bad, #action > .bad, main > .notice.bad");
    dialog.querySelector(".notice.bad")?.remove();
    return form.before(failure ?? problem("The console does not answer. The message may have been sent."));
  }
  document.querySelector("main > #result")?.remove();
  part(document, ".feed").before(result);
  dialog.close();
}

/** @param {Tail} tail */
function enhanceEphemeralDialogs(tail) {
  const onSubmit = (/** @type {SubmitEvent} */ event) => {
    const form = event.target;
    if (!(form instanceof HTMLFormElement)) return;
    const dialog = form.closest("dialog");
    if (!dialog) return;
    event.preventDefault();
    tail.setPaused(false);
    void submitInPlace(dialog, form);
  };
  document.addEventListener("submit", onSubmit, { capture: true });
}

const controls = document.getElementById("tail");
const search = document.getElementById("search");
const composer = document.getElementById("composer");
if (controls) {
  const tail = new Tail(controls);
  tail.connect();
  if (composer?.querySelector("form")) enhanceComposer(composer, tail);
  if ("ephemeral" in controls.dataset) enhanceEphemeralDialogs(tail);
}
if (search) enhanceSearch(search);

export {};
