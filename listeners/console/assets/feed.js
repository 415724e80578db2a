// Polls the serving process, and keeps the last state for as long as there is no newer one.

/** @import { Collection, FailedCollection, State } from "./types.js" */

/** The server responds from a cache, so polling causes no calls in the cluster by itself. */
const POLL_MS = 1000;
const FIRST_POLL_MS = 200;
const TIMEOUT_MS = 5000;
/** One failure is normal: the server closes every connection after 15 s. */
const FAILURES_TOLERATED = 1;

export class Feed {
  /** @type {State | null} */
  state = null;
  /** @type {Collection | FailedCollection | null} The newest collection, even if it failed. */
  collection = null;
  /** @type {string | null} The reason why the server delivers nothing. */
  failure = null;
  /** @type {string | null} The reason why the server no longer accepts the login. */
  denial = null;
  isPaused = false;
  #failures = 0;
  #tag = "";
  /** The time at which `state` was collected, on the clock of `performance.now`. */
  #collectedAt = 0;

  /** The age of `state` in milliseconds. */
  get ageMs() {
    return performance.now() - this.#collectedAt;
  }

  /**
   * Polls while the page is visible and not paused, until the login is refused.
   * @param {() => void} onTick Called after each turn.
   */
  async run(onTick) {
    while (this.denial === null) {
      if (!document.hidden && !this.isPaused) await this.#poll();
      // A failure to draw must not end the polling.
      setTimeout(onTick);
      const isStarting = this.collection === null && this.#failures === 0;
      await new Promise((done) => setTimeout(done, isStarting ? FIRST_POLL_MS : POLL_MS));
    }
  }

  async #poll() {
    try {
      await this.#request();
      this.#failures = 0;
      this.failure = null;
    } catch (error) {
      this.#failures += 1;
      if (this.#failures > FAILURES_TOLERATED) {
        this.failure = error instanceof Refusal ? error.message : "does not respond";
      }
    }
  }

  async #request() {
    // `fetch` refuses a URL with credentials, which the page's own may have.
    const url = new URL("console/state", location.origin + location.pathname);
    const response = await fetch(url, {
      // Without the first header, a refusal would wait behind the browser's login dialog.
      headers: { "x-requested-with": "fetch", ...(this.#tag && { "if-none-match": this.#tag }) },
      signal: AbortSignal.timeout(TIMEOUT_MS),
    });
    if (response.status === 202 || response.status === 304) return;
    if (!response.ok) {
      const reason = (await response.text()).slice(0, 300).trim();
      if (response.status === 401 || response.status === 403) {
        this.denial = reason;
        this.state = this.collection = null;
        return;
      }
      throw new Refusal(`responds with status ${response.status} (${reason})`);
    }
    /** @type {State | FailedCollection} */
    const collection = await response.json();
    if (this.isPaused) return;
    this.collection = collection;
    this.#tag = response.headers.get("etag") ?? "";
    if (!("error" in collection)) {
      this.state = collection;
      this.#collectedAt = performance.now() - Number(response.headers.get("catena-age-ms"));
    }
  }
}

class Refusal extends Error {}
