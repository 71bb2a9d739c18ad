// The entry point `unibus/testing`. Its default export makes it usable as the `globalSetup` of Jest.

export { globalSetup as default, globalSetup, sandbox, TestCluster } from "./testing/cluster.js";
export type { TestClusterOptions } from "./testing/cluster.js";
export { job, type JobOptions, message, type MessageOptions } from "./testing/messages.js";
export type { Sandbox } from "./testing/sandbox.js";
