// Starts the panels, and stops them while the login form is shown.
//
// Each node's page is an origin with its own storage, which no other page can clear. Logging out
// therefore opens a window, and loads each other node's page in it with the fragment `#logout`.
// That page ends its logins and confirms with a message.

import {
  clearCredentials,
  endLogins,
  hasCredentials,
  session,
  setCredentials,
  userName,
} from "./api.js";
import { startCharts } from "./charts.js";
import { otherAddresses, startCluster } from "./cluster.js";
import { byId, setText } from "./dom.js";
import { editor } from "./editor.js";
import { startKeys } from "./keys.js";
import { startLoad } from "./load.js";
import { startLocks } from "./locks.js";
import { startMemory } from "./memory.js";

const LOGOUT_FRAGMENT = "#logout";
const LOGOUT_TIMEOUT_MS = 4000;

let panels = new AbortController();

/** @param {"login" | "dashboard" | "logout"} view */
function show(view) {
  panels.abort();
  for (const id of ["login", "logout"]) byId(id).hidden = view !== id;
  for (const id of ["dashboard", "health", "whoami", "account"]) {
    byId(id).hidden = view !== "dashboard";
  }
  if (view === "login") byId("password").focus();
  if (view !== "dashboard") return;
  if (hasCredentials()) setText("logout-error", "");
  setText("whoami", hasCredentials() ? `Logged in as ${userName()}` : "");
  setText("account", hasCredentials() ? "Log out" : "Log in");
  panels = new AbortController();
  startCluster(panels.signal);
  startCharts(panels.signal);
  startLoad(panels.signal);
  startKeys(panels.signal);
  startMemory(panels.signal);
  startLocks(panels.signal);
}

/**
 * Drops everything that was read with the credentials, and the search.
 * @param {string} warning Shown afterwards.
 */
function reload(warning) {
  history.replaceState(warning, "", location.pathname);
  location.reload();
}

/**
 * @param {Window} helper
 * @param {string} address
 * @returns {Promise<boolean>} Whether that node's page has confirmed.
 */
async function logOutOf(helper, address) {
  const url = new URL(`//${address}/${LOGOUT_FRAGMENT}`, location.href);
  return new Promise((resolve) => {
    setTimeout(() => resolve(false), LOGOUT_TIMEOUT_MS);
    window.addEventListener("message", ({ origin, data }) => {
      if (origin === url.origin && data === LOGOUT_FRAGMENT) resolve(true);
    });
    helper.location.replace(url);
  });
}

async function logOut() {
  if (!editor.askToClose()) return;
  endLogins();
  show("logout");
  const addresses = otherAddresses ?? [];
  const helper = addresses.length ? window.open("", "", "popup,width=400,height=200") : null;
  const missed = otherAddresses ? [] : ["any other nodes"];
  for (const address of addresses) {
    const isDone = helper && (await logOutOf(helper, address).catch(() => false));
    if (!isDone) missed.push(address);
  }
  helper?.close();
  const advice = "If you have logged in there, log out there too or close those tabs.";
  reload(missed.length ? `Could not log out of ${missed.join(", ")}. ${advice}` : "");
}

// A reload would discard the draft.
session.addEventListener("logout", () => (editor.hasDraft ? show("login") : reload("")));

session.addEventListener("unauthorized", () => {
  setText("login-error", hasCredentials() ? "Wrong user or password." : "");
  clearCredentials();
  show("login");
});

byId("login").addEventListener("submit", (event) => {
  event.preventDefault();
  const password = byId("password", "input");
  setCredentials(byId("user", "input").value, password.value);
  password.value = "";
  setText("login-error", "");
  show("dashboard");
});

byId("account").addEventListener("click", () => (hasCredentials() ? logOut() : show("login")));

if (location.hash === LOGOUT_FRAGMENT && window.opener) {
  endLogins();
  show("logout");
  window.opener.postMessage(LOGOUT_FRAGMENT, "*");
} else {
  setText("logout-error", history.state ?? "");
  show("dashboard");
}
