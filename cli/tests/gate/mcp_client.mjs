// Both generations of the official TypeScript client drive `unibusctl mcp` through every tool.
//
// Usage: node mcp_client.mjs DIRECTORY SECRET, beside the `node_modules` with the clients. The agents scout and miner
// exist, and both are members of the room team.chat. Every text and file contains SECRET.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";
import { promisify } from "node:util";

import { Client } from "@modelcontextprotocol/client";
import { StdioClientTransport } from "@modelcontextprotocol/client/stdio";
import { Client as FirstClient } from "@modelcontextprotocol/sdk/client/index.js";
import { StdioClientTransport as FirstTransport } from "@modelcontextprotocol/sdk/client/stdio.js";

const [directory, secret] = process.argv.slice(2);
const about = { name: "test", version: "1" };
const unibusctl = async (...words) => (await promisify(execFile)("unibusctl", words)).stdout;

const generations = {
  first: {
    client: () => new FirstClient(about),
    Transport: FirstTransport,
    call: (client, request, options) => client.callTool(request, undefined, options),
  },
  second: {
    client: () => new Client(about, { versionNegotiation: { mode: "auto" } }),
    Transport: StdioClientTransport,
    call: (client, request, options) => client.callTool(request, options),
  },
};

async function connect(generation, agent) {
  const client = generation.client();
  const args = ["--profile", agent, "mcp", "--files", directory];
  await client.connect(new generation.Transport({ command: "unibusctl", args, env: process.env }));
  const call = async (name, given, options) => {
    const result = await generation.call(client, { name, arguments: given }, options);
    assert(!result.isError, `${name}: ${JSON.stringify(result.content)}`);
    return result.structuredContent;
  };
  const answer = async (reply) => {
    const [task] = (await call("inbox", { wait_seconds: 50, limit: 1 })).messages;
    await call("done", { id: task.id, reply });
    return task;
  };
  return { client, call, answer };
}

for (const [name, generation] of Object.entries(generations)) {
  const scout = await connect(generation, "scout");
  const miner = await connect(generation, "miner");
  const tools = (await scout.client.listTools()).tools.map((tool) => tool.name);
  assert.deepEqual(tools, ["send", "ask", "inbox", "done", "history", "files", "rooms"]);
  assert((await scout.call("rooms", { filter: "team.*" })).rooms[0].encrypted);

  // A file goes from one agent to the other.
  writeFileSync(`${directory}/${name}.txt`, secret);
  const file = await scout.call("files", { send: `${name}.txt`, room: "agent.scout.out" });
  await scout.call("send", { to: "miner", text: `${secret} file`, files: [file.id] });
  await miner.call("files", { fetch: (await miner.answer()).files[0], name: `copy-${name}.txt` });
  assert.equal(readFileSync(`${directory}/copy-${name}.txt`, "utf8"), secret);

  // Questions of an agent and of a person, and one in a shared room.
  for (const to of ["miner", "team.chat"]) {
    const [asked] = await Promise.all([scout.call("ask", { to, text: `${secret}?` }), miner.answer(`${secret}!`)]);
    assert.equal(asked.answer.text, `${secret}!`);
    assert.match(asked.notice, /written by others/);
  }
  assert.equal((await scout.call("history", { room: "team.chat", limit: 1 })).messages[0].from, "miner");
  const [printed] = await Promise.all([unibusctl("agent", "ask", "miner", `${secret}?`), miner.answer(`${secret}!`)]);
  assert.equal(printed, `${secret}!\n`);

  // A long call reports progress, and a cancelled one takes no task.
  let reports = 0;
  await miner.call("inbox", { wait_seconds: 12 }, { onprogress: () => reports++ });
  assert(reports > 0);
  await assert.rejects(miner.call("inbox", { wait_seconds: 50 }, { signal: AbortSignal.timeout(500) }));
  await unibusctl("pub", "agent.miner.in", `${secret} after`);
  assert.equal((await miner.answer()).text, `${secret} after`);

  await Promise.all([scout.client.close(), miner.client.close()]);
  console.log(`every tool, ${name} TypeScript client: ok`);
}
