// Takes a screenshot of a live page with Chromium, as soon as its text matches a regular expression.
// Usage: node live-page.mjs URL PATTERN dark|light FILE
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { setTimeout as sleep } from "node:timers/promises";

const [url, pattern, scheme, file] = process.argv.slice(2);
const profile = mkdtempSync(`${tmpdir()}/live-page-`);
const flags = ["--headless", "--disable-gpu", "--disable-lcd-text", "--hide-scrollbars", "--no-first-run",
  "--disable-background-networking", "--disable-component-update", "--disable-sync", "--no-startup-window",
  "--remote-debugging-pipe", `--user-data-dir=${profile}`];
// Chromium refuses to run as root with its sandbox.
if (process.getuid() === 0) flags.push("--no-sandbox");
const browser = spawn("chromium", flags, { stdio: ["ignore", "ignore", "ignore", "pipe", "pipe"] });

let rest = "", onAnswer, sessionId;
browser.stdio[4].setEncoding("utf8").on("data", (data) => {
  const messages = (rest + data).split("\0");
  rest = messages.pop();
  for (const { id, result } of messages.map((message) => JSON.parse(message))) if (id) onAnswer(result);
});
const call = (method, params) => new Promise((resolve) => {
  onAnswer = resolve;
  browser.stdio[3].write(`${JSON.stringify({ id: 1, method, params, sessionId })}\0`);
});
const evaluate = async (expression) => (await call("Runtime.evaluate", { expression }))?.result.value;
const resize = (height) =>
  call("Emulation.setDeviceMetricsOverride", { width: 1240, height, deviceScaleFactor: 1, mobile: false });

try {
  const { targetId } = await call("Target.createTarget", { url });
  ({ sessionId } = await call("Target.attachToTarget", { targetId, flatten: true }));
  await call("Emulation.setEmulatedMedia", { features: [{ name: "prefers-color-scheme", value: scheme }] });
  await resize(800);
  for (let tries = 0; !(await evaluate("document.body.innerText"))?.match(pattern); tries++) {
    if (tries === 1200) throw new Error(`${url} does not show "${pattern}"`);
    await sleep(100);
  }
  await resize(await evaluate("document.body.offsetHeight"));
  const image = Buffer.from((await call("Page.captureScreenshot")).data, "base64");
  if (image.length >= 200_000) throw new Error(`the image has ${image.length} bytes, the limit is 200 KB`);
  writeFileSync(file, image);
} finally {
  browser.kill();
  await once(browser, "exit");
  rmSync(profile, { recursive: true, force: true, maxRetries: 10 });
}
