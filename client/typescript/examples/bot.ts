import { connect } from "unibus";

const stop = new AbortController();
process.once("SIGTERM", () => stop.abort());

const bus = await connect();
await bus.consumer("chat.>", "shouter").run(
  async (message) => {
    // Ignoring replies keeps the bot from answering itself or another bot.
    if (message.file === undefined && message.headers["unibus-reply-to"] === undefined) {
      const id = `answer-${message.sequence}`;
      await message.reply(message.text.toUpperCase(), { id, keepFirst: true });
    }
  },
  { signal: stop.signal },
);
await bus.close();
