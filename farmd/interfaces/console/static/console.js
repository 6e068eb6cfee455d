// SPDX-License-Identifier: Apache-2.0
// Keeps an open page true, copies lines, closes menus. Everything else works without it.
const STALE_MS = 3500;
const GONE_MS = 8000;
const SILENT_MS = 60000; // The server answers, but its farmd does not: it may just be starting again.
const TYPED_MS = 300;
const SIGN_IN_MS = 1000;
const HIDDEN_MS = 10000;
const live = document.querySelector(".live");
const main = document.querySelector("main");
const ended = document.querySelector(".ended");
const isLive = document.querySelector("[data-live]") !== null;
const old = document.querySelector(".old");
let heard = Date.now();
let reached = heard;
let shown = heard;

const clock = (time) => new Date(time).toLocaleTimeString([], { hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23", timeZoneName: "short" });

const wordsOf = (part) => part.textContent.replace(/[\d.,:]+/g, "");

const received = new Map(); // Each part as it came last: a chart changes every second, and the other parts seldom.

// Replaces a part of the page if it has changed; not while somebody uses a menu or a field in it.
function replace(name, html) {
  if (received.get(name) === html) return;
  const part = document.querySelector(`[data-live="${name}"]`);
  const holder = document.createElement("template");
  holder.innerHTML = html;
  const fresh = holder.content.firstElementChild;
  if (!part || !fresh || part.querySelector(".menu[open]")) return;
  received.set(name, html);
  // A countdown ticks in its place: a button that is replaced loses the click.
  const timer = part.querySelector("[role=timer]");
  if (timer) timer.textContent = fresh.querySelector("[role=timer]")?.textContent;
  if (part.outerHTML === fresh.outerHTML) return;
  const place = [...part.querySelectorAll("a, button")].indexOf(document.activeElement);
  part.replaceWith(fresh);
  // Figures change all the time; only words are news.
  if (wordsOf(part) !== wordsOf(fresh)) {
    fresh.classList.add("changed");
    fresh.addEventListener("animationend", () => fresh.classList.remove("changed"));
  }
  if (place >= 0) fresh.querySelectorAll("a, button")[place]?.focus();
}

const icon = document.querySelector("link[rel=icon]");
let tab = { title: document.title, icon: icon.href.match(/(\w+)\.svg/)[1] };

function showTab({ title, icon: name }) {
  const href = icon.href.replace(/\w+\.svg/, `${name}.svg`);
  if (document.title !== title) document.title = title;
  if (icon.href !== href) icon.href = href;
}

function hear(event) {
  heard = reached = Date.now();
  ended.hidden = true;
  const news = JSON.parse(event.data);
  if (news.title) tab = { title: news.title, icon: news.tab };
  showTab(tab);
  for (const [name, html] of Object.entries(news.parts ?? {})) replace(name, html);
}

// Another server goes on with this page, for the same person: the ticket says who that is.
const aim = (event) => {
  const query = new URLSearchParams({ to: location.pathname + location.search, ticket: event.data });
  for (const link of old.querySelectorAll("a")) link.href = new URL(`/login?${query}`, link.href);
};

const hasUnsavedText = () => [...main.querySelectorAll(".editor textarea")].some((text) => "posted" in main.dataset || text.value !== text.defaultValue);

// The session is over, or has another role. What somebody has typed stays, until he has signed in again in another tab.
function end() {
  news.close();
  if (!hasUnsavedText()) return location.replace(location.pathname + location.search); // A reload would post again.
  if (ended.hidden) {
    ended.hidden = false;
    ended.scrollIntoView();
  }
  heard = reached = Date.now();
  next = setTimeout(listen, SIGN_IN_MS);
}

let news, next;
function listen() {
  clearTimeout(next);
  news?.close();
  // The browser connects again by itself when the link breaks.
  news = new EventSource(`/live?${new URLSearchParams({ at: isLive ? location.pathname + location.search : "", role: main.dataset.role })}`);
  news.onopen = () => received.clear();
  news.onmessage = hear;
  news.addEventListener("ended", end);
  news.addEventListener("again", listen);
  news.addEventListener("ticket", aim);
  news.addEventListener("trouble", () => (reached = Date.now()));
  for (const last of ["ticket", "trouble"]) news.addEventListener(last, rest);
}

// Browsers open six connections to a server for all their tabs together: a tab that nobody sees keeps none.
function rest() {
  if (!document.hidden) return;
  news.close();
  next = setTimeout(listen, HIDDEN_MS);
}

let looking = false;
async function goOn() {
  if (looking) return;
  looking = true;
  setTimeout(() => (looking = false), GONE_MS);
  listen(); // Nobody tells the browser that a server has lost its power: the old connection would stay open.
  if (document.activeElement.matches("input, textarea") || hasUnsavedText()) return;
  for (const { href } of old.querySelectorAll("a")) {
    try {
      await fetch(new URL("/static/good.svg", href), { mode: "no-cors", cache: "no-store", signal: AbortSignal.timeout(2000) });
      location.replace(href);
      return;
    } catch {
      // It is gone too, or this browser does not know its certificate.
    }
  }
}

function checkFreshness() {
  // A tab that hears nothing must not stay green, also in the background, where it asks only now and then.
  if (Date.now() - heard > (document.hidden ? SILENT_MS + HIDDEN_MS : STALE_MS + HIDDEN_MS)) {
    showTab({ title: live.dataset.staleWord.replace("{at}", clock(heard)), icon: "bad" });
  }
  if (document.hidden) return;
  const quietMs = (since) => Date.now() - Math.max(since, shown);
  const stale = quietMs(heard) > STALE_MS;
  const word = (stale ? live.dataset.staleWord : ended.hidden ? live.dataset.liveWord : ended.querySelector("h2").textContent).replace("{at}", clock(heard));
  const label = live.querySelector("span");
  if (label.textContent !== word) label.textContent = word;
  if (quietMs(reached) > GONE_MS || quietMs(heard) > SILENT_MS) goOn();
  if (old.hidden === stale) {
    old.querySelector("[data-stale-head]").textContent = word;
    old.hidden = !stale;
    document.body.classList.toggle("stale", stale);
  }
}

listen();
if (isLive) setInterval(checkFreshness, 500);
document.addEventListener("visibilitychange", () => {
  shown = Date.now();
  listen();
});

// The editor's line numbers follow its text. The lines that the page names as errors are marked.
const file = document.querySelector(".editor textarea");
function number() {
  if (!file) return;
  const gutter = file.previousElementSibling;
  const lines = file.value.split("\n").length;
  const wrong = new Set([...document.querySelectorAll("[data-line]")].map((place) => Number(place.dataset.line)));
  while (gutter.children.length > lines) gutter.lastElementChild.remove();
  while (gutter.children.length < lines) {
    gutter.append(Object.assign(document.createElement("span"), { textContent: gutter.children.length + 1 }));
  }
  [...gutter.children].forEach((line, at) => line.classList.toggle("wrong", wrong.has(at + 1)));
  file.rows = lines + 2;
  file.scrollTop = 0;
  file.ariaInvalid = wrong.size > 0;
}

function select(line, scroll) {
  const lines = file.value.split("\n");
  if (line > lines.length) return;
  const before = lines.slice(0, line - 1).join("\n").length + (line > 1);
  file.focus({ preventScroll: true });
  file.setSelectionRange(before, before + lines[line - 1].length);
  if (scroll) file.previousElementSibling.children[line - 1].scrollIntoView({ block: "center" });
}

file?.addEventListener("input", number);
const firstError = document.querySelector("[data-line]");
if (firstError) select(Number(firstError.dataset.line), false);

// What somebody types is checked when he pauses, as by the form's first button; or the page shows what it would do.
const edited = document.querySelector("form.edit, form.asks");
let typing;
edited?.addEventListener("input", () => {
  typing?.abort();
  const { signal } = (typing = new AbortController());
  setTimeout(async () => {
    if (signal.aborted || !edited.checkValidity()) return;
    const body = new URLSearchParams(new FormData(edited));
    try {
      const answer = await (edited.matches(".asks") ? fetch(`?${body}`, { signal }) : fetch(edited.action, { method: "POST", body, signal }));
      const page = new DOMParser().parseFromString(await answer.text(), "text/html");
      for (const part of edited.querySelectorAll("[data-typed]")) {
        part.replaceWith(page.querySelector(`[data-typed="${part.dataset.typed}"]`) ?? part);
      }
      number();
    } catch {
      // He types on, or the server is gone: the button says it.
    }
  }, TYPED_MS);
});

const closeMenus = (keep) => {
  for (const menu of document.querySelectorAll(".menu[open]")) if (!menu.contains(keep)) menu.open = false;
};

document.addEventListener("click", (event) => {
  const copier = event.target.closest("[data-copy]");
  if (copier) {
    const label = copier.textContent;
    navigator.clipboard?.writeText((copier.previousElementSibling ?? copier.parentElement.previousElementSibling).textContent);
    copier.textContent = copier.dataset.copy;
    setTimeout(() => (copier.textContent = label), 2000);
  }
  const place = event.target.closest("[data-line]");
  if (place) select(Number(place.dataset.line), true);
  closeMenus(event.target);
});
document.addEventListener("focusin", (event) => closeMenus(event.target));
document.addEventListener("keydown", (event) => {
  if (event.key !== "Escape") return;
  document.querySelector(".menu[open] > summary")?.focus();
  closeMenus(null);
});
