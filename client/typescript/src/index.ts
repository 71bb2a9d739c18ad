// The public API. Classes that only the package constructs are exported as types; tests use `unibus/testing`.

export type { Abortable, Body, HeadersInit, Start } from "./arguments.js";
export type { Batch, DeadLetterOptions, RetryOptions } from "./batch.js";
export { type Bus, type CloseOptions, connect, type ConnectOptions, type EnsureRoomOptions } from "./bus.js";
export type { HealthOptions, Retention } from "./bus.js";
export type { ConnectionEvent, ConnectionState, Health, Stats } from "./connection.js";
export type { Backlog, Consumer, ConsumerOptions, DeadJob, FetchOptions, RunOptions } from "./consumer.js";
export type { Logger } from "./engine.js";
export type { Entry, Schedule, Snapshot } from "./entry.js";
export { DeadLetter, type Happened, type Retry, ServiceError, UnibusError } from "./errors.js";
export type { FileSource, PutFileOptions, StoredFile } from "./files.js";
export { type HandlerOptions, RetryIn, type ServeOptions } from "./handlers.js";
export type { Fence, Lock, LockOptions } from "./lock.js";
export type { FileInfo, Job, Message, Reply } from "./message.js";
export type { Ack, Comparison, Pending, PublishOptions } from "./publishing.js";
export type { Answer, AnswerParts, RequestOptions } from "./requests.js";
export type { AddMemberOptions, Member, Role, Room } from "./room.js";
export type { PutOptions, Resealed, ScheduleOptions, State, WriteOptions, Written } from "./state.js";
export type { Cut, MessagesOptions, Subscription } from "./subscription.js";
export type { Tracing } from "./tracing.js";
export type { Change, Watch, WatchOptions } from "./watch.js";
