// The registry's page: it lists the registered nodes, with links to their own pages.

import { $, element, say } from "./page.js";

async function poll() {
  const reply = await fetch("nodes").then((response) => response.json()).catch(() => null);
  const nodes = reply?.nodes ?? [];
  $("#top").dataset.mood = nodes.length ? "good" : "bad";
  say($("#headline"), reply ? `${nodes.length} registered` : "The registry is not responding.");
  const links = nodes.map(({ name, address }) => {
    return element("li", {}, element("a", { href: `${location.protocol}//${address}/` }, `${name} at ${address}`));
  });
  const isNew = links.map((one) => one.textContent).join("") !== $("#nodes").textContent;
  if (reply && isNew) $("#nodes").replaceChildren(...links); // only on a change, or a link would lose the focus
  setTimeout(poll, 2000);
}

poll();
