// The visitor's token: signing in and out.
//
// The token is kept in `sessionStorage`, which survives a reload but ends with the browser's tab.

import { $, say } from "./page.js";

const NAME = `ddb token ${location.pathname}`; // one proxy may serve several clusters, under different paths
export let storage = {};
try {
  storage = sessionStorage;
} catch {
  // The browser blocks storage, so the token lasts only until a reload.
}
let asking = null;

export const headers = () => (storage[NAME] ? { Authorization: `Bearer ${storage[NAME]}` } : {});

function keep(token) {
  if (token) storage[NAME] = token;
  else delete storage[NAME];
  $("#sign-out").hidden = !token;
  return token;
}

/** Open the sign-in dialog, and return the new token. Concurrent callers share one dialog. */
export function askForToken() {
  const [dialog, field] = [$("#sign-in"), $("#sign-in input")];
  return (asking ??= new Promise((done) => {
    say($("#sign-in p"), storage[NAME] ? "This token is not valid." : "This cluster requires you to sign in.");
    dialog.addEventListener("close", done, { once: true });
    dialog.showModal();
  }).then(() => {
    const pasted = field.value;
    [asking, field.value] = [null, ""];
    return keep(pasted.match(/"token": *"([^"]+)"/)?.[1] ?? pasted.replace(/[^!-~]/g, ""));
  }));
}

export function signOut() {
  keep("");
  document.body.hidden = true; // the reload may hang, if the node that served the page is frozen
  location.reload();
}

keep(storage[NAME]);
