// Starts the panels, and stops them while the login form is shown.

import { hasCredentials, session, setCredentials } from "./api.js";
import { startCharts } from "./charts.js";
import { startCluster } from "./cluster.js";
import { byId, setText } from "./dom.js";
import { startKeys } from "./keys.js";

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
  startKeys(panels.signal);
}

session.addEventListener("unauthorized", () => {
  setText("login-error", hasCredentials() ? "Wrong user or password." : "");
  show("login");
});

byId("login").addEventListener("submit", (event) => {
  event.preventDefault();
  const password = byId("password", "input");
  setCredentials(byId("user", "input").value, password.value);
  password.value = "";
  show("dashboard");
});

byId("account").addEventListener("click", () => {
  // Reloading drops the credentials and everything that was read with them.
  if (hasCredentials()) location.reload();
  else show("login");
});

show("dashboard");
