// The visitor's token: signing in and out.
//
// The token is kept in `sessionStorage`, which survives a reload but ends with the browser's tab. If it stops
// working, the page is hidden. Only the same user gets it back; for anybody else it is reloaded, which clears it.

import { $, say } from "./page.js";

const NAME = `ddb token ${location.pathname}`; // one proxy may serve several clusters, under different paths
export let storage = {};
try {
  storage = sessionStorage;
} catch {
  // The browser blocks storage, so the token lasts only until a reload.
}
let asking = null;
let user; // the name of the user who is or was signed in, if known

export const headers = () => (storage[NAME] ? { Authorization: `Bearer ${storage[NAME]}` } : {});

function keep(token) {
  if (token) storage[NAME] = token;
  else delete storage[NAME];
  $("#sign-out").hidden = !token;
}

/** Note whose data the page shows. */
export function setUser(name) {
  user = name;
  say($("#user"), name ? `Signed in as ${name}` : "");
}

/**
 * Get a new token, because a request with the headers `refused` got 401. Concurrent callers share one dialog.
 * `statusFor(token)` returns a node's reply to `status`.
 */
export function askForToken(refused, statusFor) {
  const hasSignedIn = !asking && refused.Authorization !== headers().Authorization;
  return hasSignedIn || (asking ??= signIn(statusFor).then(() => (asking = null)));
}

async function signIn(statusFor) {
  const [dialog, field, wasSignedIn] = [$("#sign-in"), $("#sign-in input"), !!storage[NAME]];
  document.body.classList.toggle("signed-out", wasSignedIn);
  let token, status;
  do {
    say($("#sign-in p"), wasSignedIn || token ? "This token is not valid." : "This cluster requires you to sign in.");
    dialog.showModal();
    await new Promise((done) => dialog.addEventListener("close", done, { once: true }));
    token = field.value.match(/"token": *"([^"]+)"/)?.[1] ?? field.value.replace(/[^!-~]/g, "");
    field.value = "";
    status = token && (await statusFor(token));
  } while (!token || status.error === "unauthorized");
  if (wasSignedIn && !(user && status.user === user)) {
    restart(token);
    await new Promise(() => {}); // never resolves, so that no waiting request is sent in the new user's name
  }
  keep(token);
  setUser(status.user);
  document.body.classList.remove("signed-out");
}

/** Load the page again with `token`, or signed out. */
export function restart(token) {
  keep(token);
  document.body.hidden = true; // the reload may hang, if the node that served the page is frozen
  history.replaceState(null, "", location.pathname + location.search); // the fragment names a key
  location.reload();
}

keep(storage[NAME]);
