// Who is signed in, and which keys that user may read and write. The nodes enforce these rights. The page only uses
// them to offer what will work.

import { ask } from "./connection.js";
import { headers, setUser } from "./token.js";
import { byBytes } from "./values.js";

export let readable = [""]; // the prefixes that the user may read: sorted, and none inside another
let writable = [""]; // the window gets the event "rights" whenever these change
let checked; // the Authorization header with which a node last answered

export const isUserKnown = () => checked === headers().Authorization;
export const canRead = (prefix) => readable.some((one) => prefix.startsWith(one));
export const canWrite = (prefix) => writable.some((one) => prefix.startsWith(one));

/** Ask for the node's `status`, take the user's name and rights from it, and return the reply. */
export async function readStatus() {
  const reply = await ask({ op: "status" }, true, JSON.parse);
  if (!reply.ok) return reply;
  const { user, allow = { "": "rw" } } = reply; // only a limited user has `allow`
  const having = (...rights) => Object.keys(allow).filter((prefix) => rights.includes(allow[prefix]));
  const [all, before] = [having("r", "rw").sort(byBytes), JSON.stringify(writable)];
  readable = all.filter((one) => !all.some((other) => other !== one && one.startsWith(other)));
  [writable, checked] = [having("rw"), headers().Authorization];
  setUser(user);
  if (JSON.stringify(writable) !== before) dispatchEvent(new Event("rights"));
  return reply;
}
