// Starts the panels, and stops them while the login form is shown.

import { clearCredentials, hasCredentials, session, setCredentials } from "./api.js";
import { startCharts } from "./charts.js";
import { startCluster } from "./cluster.js";
import { byId, setText } from "./dom.js";
import { startKeys } from "./keys.js";
import { startLoad } from "./load.js";
import { startMemory } from "./memory.js";

/** Duplicating a tab copies its credentials, so logging out applies to all tabs of this origin. */
const logouts = new BroadcastChannel("logout");
let panels = new AbortController();

/** @param {"login" | "dashboard"} view */
function show(view) {
  panels.abort();
  byId("login").hidden = view !== "login";
  for (const id of ["dashboard", "health", "account"]) byId(id).hidden = view === "login";
  if (view === "login") {
    byId("password").focus();
    return;
  }
  setText("account", hasCredentials() ? "Log out" : "Log in");
  panels = new AbortController();
  startCluster(panels.signal);
  startCharts(panels.signal);
  startLoad(panels.signal);
  startKeys(panels.signal);
  startMemory(panels.signal);
}

function logOut() {
  clearCredentials();
  // Reloading drops everything that was read with the credentials.
  location.reload();
}

logouts.addEventListener("message", () => {
  if (hasCredentials()) logOut();
});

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

byId("account").addEventListener("click", () => {
  if (!hasCredentials()) {
    show("login");
    return;
  }
  logouts.postMessage(null);
  logOut();
});

show("dashboard");
