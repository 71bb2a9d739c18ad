import { randomBytes } from "node:crypto";

import { text } from "../arguments.js";
import { type Bus, connect, type ConnectOptions } from "../bus.js";
import { Call } from "../call.js";
import { Engine } from "../engine.js";

interface User {
  user: string;
  credentials: string;
}

/** The users and rooms of one test. Its users are services with the grant `create PREFIX.>`, and see no other rooms. */
export class Sandbox implements AsyncDisposable {
  readonly prefix: string = `t${randomBytes(6).toString("hex")}`;

  /** The line with which the cluster has described itself. */
  readonly #cluster: string;
  readonly #users = new Map<string, Promise<User>>();
  readonly #buses: Bus[] = [];

  /** @internal */
  constructor(cluster: string) {
    this.#cluster = cluster;
  }

  /** Returns a subject or filter below the prefix. */
  subject(name: string): string {
    return `${this.prefix}.${text("name", name)}`;
  }

  /** Creates a user unless it exists, and returns its handle for `Room.addMember`. */
  async user(name = "app"): Promise<string> {
    return (await this.#ensure(name)).user;
  }

  /** Creates a user unless it exists, and returns its bundle for `connect` or `UNIBUS_CREDENTIALS`. */
  async credentials(name = "app"): Promise<string> {
    return (await this.#ensure(name)).credentials;
  }

  /** Creates a user unless it exists, and opens a bus that is closed with the sandbox. */
  async connect(name = "app", options: Omit<ConnectOptions, "credentials"> = {}): Promise<Bus> {
    const bus = await connect({ ...options, credentials: await this.credentials(name) });
    this.#buses.push(bus);
    return bus;
  }

  /** Closes the buses, which stops their workers and services. To see the error of a bus, close it yourself. */
  async close(): Promise<void> {
    await Promise.allSettled(this.#buses.splice(0).map((bus) => bus.close()));
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  #ensure(name: string): Promise<User> {
    const user = this.#users.get(name) ?? this.#create(text("name", name));
    this.#users.set(name, user);
    user.catch(() => this.#users.delete(name));
    return user;
  }

  async #create(name: string): Promise<User> {
    const engine = new Engine();
    try {
      return await new Call(engine, {
        step: `create the test user ${name}`,
        request: { op: "test_user", cluster: this.#cluster, prefix: this.prefix, name },
        happened: "unknown",
        result: (user: User) => user,
      }).result;
    } finally {
      engine.stop();
    }
  }
}
