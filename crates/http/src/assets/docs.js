// Displays /openapi.json and sends requests to the node that serves it. No text is ever parsed as HTML.

import { NOT_SENT, maySendToken } from "./exposure.js";

// Characters of a response that stay on the page. A stream has no end.
const KEPT = 200_000;
const $ = (selector) => document.querySelector(selector);
let api;

// Makes an element from "tag.class". `content` is its text or a list of nodes, in which false values are skipped.
function el(name, content = [], properties = {}) {
  const [tag, ...classes] = name.split(".");
  const node = document.createElement(tag);
  node.classList.add(...classes);
  if (Array.isArray(content)) node.append(...content.flat().filter(Boolean));
  else node.textContent = content;
  return Object.assign(node, properties);
}

const inline = (text) => text.split("`").map((part, nth) => el(nth % 2 ? "code" : "span", part));
const prose = (text) => (text ? text.split("\n\n").map((paragraph) => el("p", inline(paragraph))) : []);
const resolve = (item) => item?.$ref?.split("/").slice(1).reduce((parent, key) => parent[key], api) ?? item;
const forms = (schema) => resolve(schema).anyOf?.flatMap(forms) ?? [resolve(schema)];
const isStream = (operation) => "text/event-stream" in operation.responses[200].content;
const quote = (text) => `'${text.replaceAll("'", "'\\''")}'`;
// Keeps the digits of numbers, which may have more of them than a double.
const parse = (text) =>
  JSON.parse(text, (_, value, raw) => (typeof value === "number" && raw ? JSON.rawJSON(raw.source) : value));

function parseOr(text, fallback) {
  try {
    return parse(text);
  } catch {
    return fallback;
  }
}

// A disclosure whose content is built when it is first opened.
function fold(summary, build, name = "details") {
  const details = el(name, [el("summary", summary)]);
  details.addEventListener("toggle", () => details.append(el("div", build())), { once: true });
  return details;
}

function typeName(schema, required) {
  if (schema.anyOf) return [...new Set(forms(schema).map((form) => typeName(form)))].join(" or ");
  if (schema.items) return `list of ${typeName(resolve(schema.items))}`;
  if (schema.enum?.length === 1) return JSON.stringify(schema.enum[0]);
  const range = Number.isSafeInteger(schema.maximum) ? ` ${schema.minimum} to ${schema.maximum}` : "";
  const [type, orNull] = [schema.type ?? "any JSON"].flat();
  return type + range + (orNull && required ? " or null" : "") + ("default" in schema ? `, default ${schema.default}` : "");
}

function fieldRow({ name, schema, required, description = schema.description }) {
  const inner = resolve(schema.items || schema.additionalProperties || schema);
  const meanings = inner["x-enum-descriptions"];
  return el("div.field", [
    el("code", name),
    el("span.muted", ` ${typeName(schema, required)} `, { title: schema.pattern ?? "" }),
    required && el("em", "required"),
    prose(description),
    meanings && fold("Values", () => meanings.flatMap((text, nth) => prose(`\`${inner.enum[nth]}\` ${text}`))),
    forms(inner).some((form) => form.properties) && fold("Fields", () => schemaRows(inner)),
  ]);
}

function schemaRows(schema) {
  const all = forms(schema);
  if (all.length > 1) return all.map((form) => fold(form.title ?? typeName(form), () => schemaRows(form)));
  const [{ properties, required = [], items, description }] = all;
  if (!properties) return [el("p.muted", typeName(all[0])), ...(items ? schemaRows(items) : [])];
  const names = [...new Set([...required, ...Object.keys(properties)])];
  const row = (name) => fieldRow({ name, schema: resolve(properties[name]), required: required.includes(name) });
  return [...prose(description), ...names.map(row)];
}

function responseRow([status, response]) {
  const { description, content = {} } = resolve(response);
  const bodies = Object.entries(content);
  const summary = [el(status < 400 ? "b.good" : "b.bad", `${status} `), inline(description)];
  const rows = ([type, { schema }]) => [el("p.muted", type), ...(schema ? schemaRows(schema) : [])];
  return fold(summary, () => bodies.flatMap(rows));
}

function parameterInput({ schema, required = false, example = "" }) {
  const words = schema.type === "boolean" ? ["true", "false"] : schema.enum;
  if (words) return el("select", ["", ...words].map((word) => el("option", word)), { required, value: example });
  return el("input", [], { required, value: example, spellcheck: false, autocapitalize: "off" });
}

function commandBox(title, text) {
  const copy = el("button", "Copy", { type: "button", onblur: () => (copy.textContent = "Copy") });
  copy.onclick = async () => {
    try {
      await navigator.clipboard.writeText(text);
      copy.textContent = "Copied";
    } catch {
      // Browsers offer the clipboard only over TLS and on loopback.
      getSelection().selectAllChildren(pre);
      copy.textContent = "Selected";
    }
  };
  const pre = el("pre", text);
  return [el("h3", [el("span", title), copy]), pre];
}

// The commands name the token as $TOKEN, so that they can be shown to others.
function curl({ method, url, body, raw }, operation) {
  const words = ["curl"];
  if (isStream(operation)) words.push("-N");
  if (method !== (body ? "POST" : "GET")) words.push("-X", method);
  words.push(quote(location.origin + url));
  if (operation.security) words.push('-H "Authorization: Bearer $TOKEN"');
  if (raw) words.push("--data-raw", quote(body));
  else if (body) words.push("-H 'Content-Type: application/json' -d", quote(JSON.stringify(parseOr(body)) ?? body));
  return words.join(" ");
}

function netcat({ fields }, operation) {
  const line = quote(JSON.stringify({ TASK: operation["x-task"], ...fields }));
  const login = operation.security ? `'{"TASK":"HELLO","TOKEN":"'"$TOKEN"'"}' ` : "";
  const [program, port] = location.protocol === "https:" ? ["ncat --ssl", 443] : ["nc", 80];
  const host = location.hostname.replace(/[[\]]/g, "");
  return `printf '%s\\n' ${login}${line} | ${program} ${host} ${location.port || port}`;
}

// Sends a request, and shows the response while it arrives.
async function send({ method, url, body, raw }, signal, status, view) {
  const say = (textContent, className) => Object.assign(status, { textContent, className });
  const token = $("#token").value.trim();
  const headers = {};
  if (body && !raw) headers["Content-Type"] = "application/json";
  if (token) headers.Authorization = `Bearer ${token}`;
  view.textContent = "";
  if (/[^!-~]/.test(token)) return say("The token contains invalid characters.", "bad");
  if (token && !maySendToken()) return say(NOT_SENT, "bad");
  say("Waiting…", "muted");
  const start = performance.now();
  try {
    const options = { method, headers, body, signal, redirect: "manual", cache: "no-store" };
    // A relative URL would inherit a password from the address of the page, which fetch refuses.
    const response = await fetch(location.origin + url, options);
    if (response.type === "opaqueredirect") return say("Redirected. curl -i shows where to.", "muted");
    const time = Math.round(performance.now() - start);
    say(`${response.status} ${response.statusText}, ${time} ms`, response.ok ? "good" : "bad");
    const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
    const streams = response.headers.get("Content-Type")?.startsWith("text/event-stream");
    let text = "";
    for (let part; reader && !(part = await reader.read()).done; ) {
      text += part.value;
      if (!streams) continue;
      view.textContent = text = text.slice(-KEPT);
      view.scrollTop = view.scrollHeight;
    }
    const named = ["Location", "Link", "Retry-After"].filter((name) => response.headers.has(name));
    const head = named.map((name) => `${name}: ${response.headers.get(name)}\n\n`).join("");
    view.textContent = head + (JSON.stringify(parseOr(text), null, 2) ?? text);
  } catch (error) {
    if (signal.aborted) say("Stopped.", "muted");
    else say(`The connection to the node failed: ${error.message}`, "bad");
  }
}

function operationPanels(method, path, operation) {
  const parameters = (operation.parameters ?? []).map((item) => ({ ...item, input: parameterInput(item) }));
  const schema = Object.values(operation.requestBody?.content ?? {})[0]?.schema;
  const raw = schema?.format === "binary";
  const bodies = schema ? forms(schema) : [];
  const title = ({ title = "", "x-permission": needs }) => (needs ? `${title} (permission: ${needs})` : title);
  const choice = el("select", bodies.map((body) => el("option", title(body))));
  const editor = el("textarea", [], { spellcheck: false, autocapitalize: "off" });
  const [bodyRows, commands, status, button] = [el("div"), el("div"), el("output"), el("button.send.primary", "Send")];
  const view = el("pre.response", [], { tabIndex: 0 });
  const form = el("form", [
    el("h3", "Try it on this node"),
    parameters.map(({ name, input }) => el("label", [el("code", name), input])),
    schema && el("label", [el("span", "Body"), editor]),
    [button, status, view, commands],
  ]);

  function request() {
    const body = raw ? editor.value : editor.value.trim() || undefined;
    const fields = raw ? {} : parseOr(body ?? "{}");
    const query = [];
    let url = path;
    for (const { name, in: place, schema, input: { value } } of parameters.filter(({ input }) => input.value)) {
      if (place === "path") url = url.replace(`{${name}}`, encodeURIComponent(value));
      else query.push(`${name}=${encodeURIComponent(value)}`);
      if (!body) fields[name.toUpperCase()] = schema.type === "string" ? value : parseOr(value, value);
    }
    return { method, url: query.length ? `${url}?${query.join("&")}` : url, body, raw, fields };
  }

  form.oninput = () => {
    const now = request();
    editor.setCustomValidity(now.fields === undefined ? "This is not valid JSON." : "");
    editor.rows = Math.min(editor.value.split("\n").length + 1, 16);
    const hasLine = operation["x-task"] && now.fields?.constructor === Object;
    commands.replaceChildren(...commandBox("curl", curl(now, operation)));
    if (hasLine) commands.append(...commandBox("netcat (Ctrl-C ends it)", netcat(now, operation)));
  };
  choice.onchange = () => {
    const body = bodies[choice.selectedIndex];
    if (body) {
      bodyRows.replaceChildren(...schemaRows(body));
      const blank = Object.fromEntries((body.required ?? []).map((name) => [name, ""]));
      editor.value = raw ? body.examples[0] : JSON.stringify({ ...blank, ...body.examples?.[0] }, null, 2);
    }
    form.oninput();
  };
  choice.onchange();

  let running;
  form.onsubmit = async (event) => {
    event.preventDefault();
    if (running) return running.abort();
    running = new AbortController();
    Object.assign(button, { textContent: "Stop", formNoValidate: true });
    await send(request(), running.signal, status, view);
    Object.assign(button, { textContent: "Send", formNoValidate: false });
    running = undefined;
  };

  const reference = el("div", [
    prose(operation.description),
    parameters.length > 0 && [el("h3", "Parameters"), ...parameters.map(fieldRow)],
    schema && [el("h3", "Body"), bodies.length > 1 && el("label", [el("span", "Kind of request"), choice]), bodyRows],
    fold([el("b", "Responses")], () => Object.entries(operation.responses).map(responseRow)),
  ]);
  return [el("div.panels", [reference, form])];
}

// A task has one row for all its methods. `ways` begins with the one that is shown first.
function operationRow(ways) {
  const [{ path, operation }] = ways;
  const methods = ways.map(({ method }) => el(`b.${method}`, `${method.toUpperCase()} `));
  const purposes = [...new Set(ways.map((way) => way.operation.summary))].map((text, nth) => (nth ? text[0].toLowerCase() + text.slice(1) : text));
  const summary = [el("span.methods", methods), el("code", `${path} `), el("span.muted", inline(purposes.join("; ")))];
  const build = () => {
    const choice = el("select", ways.map(({ method }) => el("option", method.toUpperCase())));
    const panels = el("div");
    choice.onchange = () => panels.replaceChildren(...operationPanels(choice.value, path, ways[choice.selectedIndex].operation));
    choice.onchange();
    return [ways.length > 1 && el("label.method", [el("span", "Method"), choice]), panels];
  };
  const row = fold(summary, build, "details.operation");
  row.id = operation.operationId;
  row.dataset.ids = ways.map((way) => way.operation.operationId).join(" ");
  row.addEventListener("toggle", () => row.open && history.replaceState(null, "", `#${row.id}`));
  return row;
}

// GET of a task that only changes things merely tells its usage, which this page does better.
function waysOfTask(ways) {
  return ways.filter(({ operation }) => ways.length === 1 || !operation.summary.startsWith("Show how to use"));
}

function filter() {
  const words = $("#filter").value.toLowerCase().split(" ");
  for (const section of document.querySelectorAll("section")) {
    const rows = [...section.querySelectorAll(".operation")];
    for (const row of rows) row.hidden = !words.every((word) => row.firstChild.textContent.toLowerCase().includes(word));
    section.hidden = $(`nav [href="#${section.id}"]`).hidden = rows.every((row) => row.hidden);
  }
  $("#about").hidden = words.some(Boolean);
  $("#notice").textContent = $("section:not([hidden])") ? "" : "No operation matches.";
}

function followLink() {
  const id = location.hash.slice(1);
  const target = document.getElementById(id) ?? $(`[data-ids~="${CSS.escape(id)}"]`);
  if (target) Object.assign(target, { open: true }).scrollIntoView();
}

try {
  const response = await fetch(`${location.origin}/openapi.json`);
  if (!response.ok) throw new Error(`the node answered ${response.status}`);
  api = await response.json();
  $("#version").textContent = `· version ${api.info.version}`;
  $("#about").append(...prose(api.info.description));
  $("#login").hidden = !api.components.securitySchemes;
  const all = Object.entries(api.paths).flatMap(([path, item]) => {
    const ways = Object.entries(item).map(([method, operation]) => ({ method, path, operation }));
    return ways[0].operation["x-task"] ? [waysOfTask(ways)] : ways.map((way) => [way]);
  });
  for (const { name, description } of api.tags) {
    const id = name.toLowerCase().replaceAll(" ", "-");
    const rows = all.filter(([{ operation }]) => operation.tags.includes(name)).map(operationRow);
    $("nav").append(el("a", name, { href: `#${id}` }));
    $("main").append(el("section.panel", [el("h2", name), prose(description), el("div", rows)], { id }));
  }
  $("#filter").oninput = filter;
  addEventListener("hashchange", followLink);
  followLink();
} catch (error) {
  $("#notice").textContent = `Cannot show /openapi.json: ${error.message}. Reload the page to try again.`;
}
