// The keys and folders that begin with a prefix, kept up to date while others write.
//
// The database has no folders. As in S3, all keys that are equal up to the first "/" after the prefix form one row. If
// a scan ends inside a folder, the next one starts after that folder. So even a huge folder costs at most one scan.
//
// Invariants:
// - The rows are sorted like the keys in the database, and every row before `#next` is listed.
// - Only the loop in `#run` changes the rows, one step at a time. The watch just queues changes. So a change that
//   happens during a read is applied after that read, and is never overwritten by it.

import { server, stream } from "./connection.js";
import { sleep } from "./page.js";
import { isStale, read } from "./stale.js";

const SCAN_KEYS = 100;
const PEEK_KEYS = 10; // the smaller scan after one folder has filled a whole scan; the next is probably large too
const PAGE_ROWS = 500;
const ROWS_MAX = 5000; // keys that others add can grow the list up to this many rows
const UPDATE_MS = 250; // the list is updated at most this often, however many changes there are
const RETRY_MS = 2000;

/** Compare by code points, as the database does. JavaScript's `<` would put emoji before U+E000 to U+FFFF. */
function isBefore(a, b) {
  let at = 0;
  while (at < a.length && a[at] === b[at]) at++;
  return (a.codePointAt(at) ?? -1) < (b.codePointAt(at) ?? -1);
}

/** The first string that sorts after all keys of a row. For the folder "a/" that is "a0", as "0" follows "/". */
const behind = ({ name, isFolder }) => (isFolder ? `${name.slice(0, -1)}0` : `${name}\0`);

export class Listing {
  rows = []; // { name, isFolder, rev, version }; `name` includes the prefix, and a folder has no `rev` or `version`
  total = null; // the number of keys with the prefix, including those in folders
  failure = null; // the reply to the last read, if it failed
  isOutdated = false; // the watch has ended, or a read was stale, so the caller must create a new listing
  #next = ""; // the key at which the next scan starts; null once all keys are read
  #limit = SCAN_KEYS;
  #wanted = PAGE_ROWS;
  #changes = new Map(); // the changes that are not applied to the rows yet, merged for each row
  #isCounted = false;
  #watching = null; // the AbortController of the watch's current request; null until the watch starts
  #isClosed = false;

  /**
   * `show` is called after each update. `note(event)` gets each change from the watch at once, without its value.
   * The watch pauses while `isSeen()` is false.
   */
  constructor(prefix, show, note, isSeen) {
    Object.assign(this, { prefix, show, note, isSeen });
    this.#run();
  }

  get hasMore() {
    return this.#next !== null;
  }

  get isLoading() {
    return this.hasMore && this.rows.length < this.#wanted;
  }

  loadMore() {
    this.#wanted = this.rows.length + PAGE_ROWS;
  }

  close() {
    this.#isClosed = true;
    this.#watching?.abort();
  }

  async #run() {
    while (!this.#isClosed) {
      try {
        while (this.isLoading) await this.#scan();
        if (this.#changes.size) await this.#applyChanges();
        if (!this.#isCounted) await this.#count();
        await sleep(UPDATE_MS);
      } catch (error) {
        if (error instanceof Error) throw error;
        if (this.#isClosed) return;
        [this.failure, this.#isCounted] = [error, false]; // the next count shows whether reads work again
        this.show();
        await sleep(RETRY_MS);
      }
    }
  }

  /** Send a read for this prefix, and return the reply. Throws the reply if it failed or the listing is closed. */
  async #read(request) {
    const reply = await read({ ...request, prefix: this.prefix }, JSON.parse);
    if (!reply.ok || this.#isClosed) throw reply;
    this.failure = null;
    this.isOutdated ||= "lag" in reply;
    return reply;
  }

  async #scan() {
    const request = { op: "scan", start: this.#next, limit: this.#limit, keys_only: true };
    const { items, more, rev } = await this.#read(request);
    const rows = items.map((item) => this.#rowOf(item));
    rows.forEach((row) => this.#put(row));
    this.#next = more ? behind(rows.at(-1)) : null;
    this.#limit = rows[0]?.name === rows.at(-1)?.name ? PEEK_KEYS : SCAN_KEYS;
    if (!this.#watching) this.#watch(rev + 1);
    this.show();
  }

  async #count() {
    this.#isCounted = true; // set before the read, so that a change that arrives during it triggers another count
    this.total = (await this.#read({ op: "count" })).count;
    this.show();
  }

  // --- the rows

  #rowOf({ key, rev, version }) {
    const slash = key.indexOf("/", this.prefix.length);
    return slash < 0 ? { name: key, rev, version } : { name: key.slice(0, slash + 1), isFolder: true };
  }

  /** The number of rows before `name`. */
  #place(name) {
    let [low, high] = [0, this.rows.length];
    while (low < high) {
      const middle = (low + high) >> 1;
      if (isBefore(this.rows[middle].name, name)) low = middle + 1;
      else high = middle;
    }
    return low;
  }

  #put(row) {
    const at = this.#place(row.name);
    this.rows.splice(at, this.rows[at]?.name === row.name ? 1 : 0, row);
  }

  async #remove({ name, isFolder }) {
    const at = this.#place(name);
    if (this.rows[at]?.name !== name) return;
    let end = at + 1;
    if (isFolder) {
      // A key in the folder was deleted, but others may remain. So find the first key at or after the folder, and
      // remove only the rows before that key's row.
      const [first] = (await this.#read({ op: "scan", start: name, limit: 1, keys_only: true })).items;
      end = first ? this.#place(this.#rowOf(first).name) : this.rows.length;
    }
    this.rows.splice(at, end - at);
  }

  // --- changes

  #queue(event) {
    const row = this.#rowOf(event);
    this.note(event);
    const endsInDelete = event.event === "delete";
    // Remember an earlier put in this row, which may have been to another key of the same folder.
    const hasPut = !endsInDelete || this.#changes.get(row.name)?.hasPut;
    this.#changes.set(row.name, { row, hasPut, endsInDelete });
    if (endsInDelete || event.version === 1) this.#isCounted = false;
  }

  async #applyChanges() {
    for (const [name, change] of [...this.#changes]) {
      if (!this.hasMore || isBefore(name, this.#next)) {
        if (change.hasPut) this.#put(change.row);
        if (change.endsInDelete) await this.#remove(change.row);
      }
      if (this.#changes.get(name) === change) this.#changes.delete(name);
    }
    const [cut] = this.rows.splice(Math.max(ROWS_MAX, this.#wanted));
    if (cut) this.#next = cut.name;
    this.show();
  }

  async #watch(from) {
    while (!this.#isClosed) {
      const watching = (this.#watching = new AbortController());
      const host = server;
      const timer = setInterval(() => (this.isSeen() && host === server) || watching.abort(), UPDATE_MS);
      const path = `/watch?prefix=${encodeURIComponent(this.prefix)}&from=${from}&keys_only`;
      try {
        for await (const event of this.isSeen() && !isStale ? stream(path, JSON.parse, watching.signal) : []) {
          if (event.error === "compacted") return (this.isOutdated = true);
          if (event.rev && !event.more) from = event.rev + 1;
          if (event.key !== undefined) this.#queue(event);
        }
      } catch (error) {
        if (error.refusal) return (this.isOutdated = true); // the user has lost the right to these keys
        // Any other error means that the node is gone. The loop then resumes the watch at the next one.
      } finally {
        clearInterval(timer);
        watching.abort();
      }
      await sleep(2 * UPDATE_MS);
    }
  }
}
