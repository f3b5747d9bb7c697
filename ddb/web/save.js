// Saves a recording as one HTML file, which contains the page's code and works without a cluster.

import { element } from "./page.js";
import { Recording } from "./recording.js";

const read = (path) => fetch(path).then((response) => response.text());
const escape = (value) => JSON.stringify(value).replaceAll("<", "\\u003c");
const REDIRECT = /<script>.*?<\/script>/; // the server adds this script (__init__.py); a file must not run it
const IMPORT = /from "\.\/(\w+)\.js"/g;

/** Add the module `name` and all that it imports to `sources`. */
async function gather(name, sources) {
  if (sources.has(name)) return sources;
  sources.set(name, "");
  sources.set(name, await read(`web/${name}.js`));
  await Promise.all([...sources.get(name).matchAll(IMPORT)].map(([, other]) => gather(other, sources)));
  return sources;
}

/** Fetch the page's HTML, CSS and scripts. Call this early: the cluster may be down when the visitor saves. */
export const parts = () => Promise.all([read("./"), read("web/style.css"), gather("main", new Map())]);

/** Offer the recording as a download. */
export async function save(recording, loaded) {
  const [page, style, sources] = await loaded;
  const modules = [...sources].map(([name, source]) => {
    return [name, `data:text/javascript,${encodeURIComponent(source.replaceAll(IMPORT, 'from "$1"'))}`];
  });
  const scripts = [
    `<style>${style}</style>`,
    `<script type="importmap">${escape({ imports: Object.fromEntries(modules) })}</script>`,
    `<script type="application/json" id="recording">${escape(recording)}</script>`,
    `<script type="module">import "main"</script>`,
  ];
  const text = page.replace(REDIRECT, "").replace(/<link rel="stylesheet".*\n<script.*/, () => scripts.join("\n"));
  const url = URL.createObjectURL(new Blob([text], { type: "text/html" }));
  const time = new Date().toISOString().slice(0, 19).replaceAll(":", "-");
  element("a", { href: url, download: `ddb ${time}.html` }).click();
  setTimeout(() => URL.revokeObjectURL(url), 60000);
}

/** The recording that is embedded in this page if it is a saved file, or else null. */
export function saved() {
  const found = document.querySelector("script#recording");
  return found && Recording.from(JSON.parse(found.textContent));
}
