// How the page talks to the cluster: `POST /rpc` and streams. If a node dies, the page switches to another member.

import { format, parse } from "./json.js";
import { $, element, say } from "./page.js";
import { isThere } from "./states.js";
import { askForToken, headers } from "./token.js";

const SILENT_MS = 2500; // a trace sends four events a second, so this much silence means a frozen or lost node
const TIMEOUT_MS = 7000; // the timeout of a request; a live node answers within 5 s, at least with an error
const ALONE_MS = 10000; // while a node sees no majority, the page tries another member at most this often

const pageHost = location.host;
const prefix = location.pathname.replace(/\/[^/]*$/, ""); // "/ddb" if a proxy serves the page at /ddb/
// Members let only each other's pages read their replies. So a page under a proxy's path talks to the proxy alone.
export const isProxied = prefix !== "";
export let servers = [pageHost];
export let barred = []; // the addresses of the members to which the page may not connect
export let server = pageHost; // the node that gets the page's requests: the last one that sent a trace event
export let serving = ""; // the name of the member that gets the requests
export let cluster; // the cluster's id, to notice when another cluster takes over the same addresses
let hasAnswered = false; // whether the cluster has told the page its members
let detour = ""; // the address that gets the requests instead of `server`, while that one is isolated
let [send, admitted] = [fetch, ""];

const url = (host, path) => `${location.protocol}//${host}${prefix}${path}`;
const isIpv6 = (host) => host.startsWith("[");

/**
 * Send a request to the cluster, or to the member at `host`, and return the reply. A failure is a reply whose `ok` is
 * false. If the connection fails, only a read is retried, because a write may already have been applied.
 */
export async function ask(request, isRead = false, decode = parse, host = "") {
  if (isRead) request = { ...request, id: "live page" }; // the plot of requests leaves these out (tracing/health.py)
  for (let attempt = 0; ; attempt++) {
    let [response, reply] = [];
    const signal = AbortSignal.timeout(TIMEOUT_MS);
    const options = { method: "POST", headers: headers(), body: format(request), signal };
    try {
      response = await send(url(host || detour || server, "/rpc"), options);
      reply = decode(await response.text());
    } catch {
      if (!host) [server, detour] = [after(server), ""];
      if (isRead && attempt < servers.length) continue;
      if (isRead) return { ok: false, message: `${barred.length ? "This node is not" : "No member is"} responding.` };
      return { ok: false, message: "Lost the connection. A write may or may not have been applied; check the key." };
    }
    if (response.status !== 401) return reply;
    await signIn(options.headers);
  }
}

/** Get a token from the visitor, because a request with the headers `refused` got 401. */
async function signIn(refused) {
  if (location.protocol === "http:") {
    // Never send a token unencrypted: reload the page over HTTPS. But if the cluster has never answered without a
    // token, a proxy has served this page, and the proxy's port doesn't speak both protocols.
    if (hasAnswered || !location.port) location.protocol = "https:";
    else say($("#headline"), "Signing in requires HTTPS. Turn it on in your proxy.");
    await new Promise(() => {}); // never resolves
  }
  return askForToken(refused, statusFor);
}

async function statusFor(token) {
  const options = { method: "POST", headers: { Authorization: `Bearer ${token}` }, body: format({ op: "status" }) };
  const response = send(url(server, "/rpc"), { ...options, signal: AbortSignal.timeout(TIMEOUT_MS) });
  return response.then((answered) => answered.json()).catch(() => ({}));
}

function setMembers(members) {
  hasAnswered = true;
  cluster = members.find((member) => member.answers)?.status.cluster ?? cluster;
  if (isProxied) return;
  const addresses = members.map((member) => member.address);
  // A Content-Security-Policy can't name an IPv6 address, so the page reaches one only if it was loaded from there.
  barred = addresses.filter((address) => isIpv6(address) && address !== pageHost);
  servers = [...new Set([...addresses.filter((address) => !isIpv6(address)), pageHost])];
  if (server === pageHost && !isIpv6(pageHost) && admitted !== String(servers)) admit();
}

/**
 * Let the page reach members that joined after it was loaded. Its Content-Security-Policy forbids that, but a new
 * iframe gets a policy with the current members. So send all requests with that frame's `fetch`.
 */
function admit() {
  admitted = String(servers);
  const load = () => frame.contentDocument && (send = frame.contentWindow.fetch);
  const frame = element("iframe", { src: "web/page.js", hidden: true, load });
  document.body.append(frame);
}

const after = (host) => servers[(servers.indexOf(host) + 1) % servers.length];

/**
 * Read the trace forever, and switch to another member if one fails. `take` gets each event, with its time converted to
 * this browser's clock. `lost` is called if no member answers, or with the error reply of one that refuses the user or
 * can't check the token.
 */
export async function follow(take, lost) {
  // `asked` is when the page last left a node because that node saw no majority. `why` is a refusal.
  let [failures, asked, why, unchecked] = [0, 0, null, null];
  for (let host = server; ; host = (why || document.hidden) && host === server ? host : after(host)) {
    const stop = new AbortController();
    // A hidden tab closes its stream, because all tabs share the browser's limit of six connections to one server.
    const rest = () => document.hidden && stop.abort();
    document.addEventListener("visibilitychange", rest, { signal: stop.signal });
    while (document.hidden) await new Promise((done) => setTimeout(done, 250));
    let timer = setTimeout(() => stop.abort(), SILENT_MS);
    let ahead = 0;
    failures += 1;
    try {
      for await (const event of stream("/trace", JSON.parse, stop.signal, host)) {
        [server, failures, why, unchecked] = [host, 0, null, null];
        clearTimeout(timer);
        timer = setTimeout(() => stop.abort(), SILENT_MS);
        if (event.trace) ahead = event.at - Date.now();
        take({ ...event, at: event.at - ahead });
        if (event.event === "state") {
          setMembers(event.members);
          const isCutOff = event.members.some((member) => member.name === event.node && member.isolated);
          const other = isCutOff && event.members.find((member) => isThere(member) && servers.includes(member.address));
          [serving, detour] = other ? [other.name, other.address] : [event.node, ""];
          const voters = event.members.filter((member) => member.voter);
          const isAlone = 2 * voters.filter((member) => member.answers).length <= voters.length;
          if (isAlone && Date.now() > asked + ALONE_MS) {
            asked = Date.now();
            break;
          }
        }
      }
    } catch (error) {
      [why, unchecked] = [error.refusal, error.unchecked || unchecked];
      if ("asked" in error) failures = 0;
      if (error.refusal) {
        server = host;
        setMembers((await ask({ op: "members" }, true)).members ?? []);
      } else if (server === host && !document.hidden) server = after(host); // the node is gone
    }
    clearTimeout(timer);
    stop.abort();
    if ((why || failures >= servers.length) && !document.hidden) {
      lost(why ?? unchecked);
      [failures, unchecked] = [0, null];
    }
    await new Promise((done) => setTimeout(done, why ? 2000 : 150));
  }
}

/**
 * Yield the server-sent events at `path`, until `signal` aborts or the connection fails. This uses `fetch`, because
 * `EventSource` can't send a token.
 */
export async function* stream(path, decode, signal, host = server) {
  const options = { headers: headers(), signal };
  const response = await send(url(host, path), options);
  if (response.status === 401) throw { asked: await signIn(options.headers) };
  if (response.status === 403) throw { refusal: await response.json() };
  if (response.status === 503) throw { unchecked: await response.json().then((reply) => reply.unchecked && reply) };
  if (response.status === 410) yield decode(await response.text());
  if (!response.ok) return;
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let text = ""; ; ) {
    const { value, done } = await reader.read();
    if (done) return;
    text += value;
    if (!value.includes("\n")) continue; // a large value comes in many pieces; don't search all of it after each one
    const blocks = text.split("\n\n");
    text = blocks.pop();
    for (const block of blocks) {
      const data = block.split("\n").find((line) => line.startsWith("data: "));
      if (data) yield decode(data.slice(6));
    }
  }
}
