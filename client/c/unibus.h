/* unibus for every language that can call C: publish and subscribe with the SDK's failover, its retries that store nothing twice, and
 * encrypted rooms with all their checks. unibus.py beside this file is a binding in 80 lines.
 *
 * Calls wait for their answer. Text is UTF-8 and ends with a zero byte. What a function returns as `char *` is JSON and
 * the caller's: free it with unibus_free. An error is {"error": {"code": "ROOM_NOT_FOUND", "message": "..."}}; codes are
 * those of `unibusctl`. A client may be used by several threads, a subscription by one at a time. */
#ifndef UNIBUS_H
#define UNIBUS_H

#include <stddef.h>
#include <stdint.h>

typedef struct unibus_client unibus_client;
typedef struct unibus_subscription unibus_subscription;

/* Signs in with an identity file. `nodes` are host:port with commas between, `ca` is the file with the cluster's client
 * authority, `keys` a directory where the keys of encrypted rooms are kept. NULL on an error, which is in `*error`. */
unibus_client *unibus_open(const char *identity, const char *ca, const char *nodes, const char *keys, char **error);

/* Signs in with the credentials in the environment, such as UNIBUS_CREDENTIALS, or else with the default profile of
 * `unibusctl`. docs/guides/services.md lists the variables. NULL on an error, which is in `*error`. */
unibus_client *unibus_open_from_env(char **error);

/* Publishes a message, and encrypts it if the room is. {"sequence": 42}: it is fsynced on a majority of the nodes. */
char *unibus_publish(unibus_client *client, const char *subject, const uint8_t *body, size_t length);

/* Listens to a room, or to a filter such as "ops.>". `from` is "latest", "earliest" or a sequence. */
unibus_subscription *unibus_subscribe(unibus_client *client, const char *filter, const char *from, char **error);

/* Waits up to `wait_ms` for the next message; NULL if none came. {"subject", "sequence", "time_ms", "user", "id",
 * "device", "headers": [[name, value]], "body": base64}; with "refused" and no body if a message of an encrypted room
 * cannot be read or verified. A file has "file": {"name", "size"} and no body; the call `get_file` of unibus_submit
 * fetches its content. "id" is the id that the user gave the message, or null. {"caught_up": true} comes once, after
 * all messages that were stored before. */
char *unibus_next(unibus_subscription *subscription, uint32_t wait_ms);

void unibus_free(char *text);
void unibus_unsubscribe(unibus_subscription *subscription);
/* Close subscriptions first. */
void unibus_close(unibus_client *client);

/* The functions below never wait for the cluster, and have the whole SDK: workers, services, files and members.
 * docs/internals/bindings.md specifies their calls and results. Any thread may call them. An engine is one connection;
 * its handle is checked, and is invalid in a forked child. */

/* The version of these functions, their calls and their results. */
uint32_t unibus_abi_version(void);

/* Starts an engine; 0 if the process cannot have more threads or descriptors. */
uint64_t unibus_start(void);

/* Begins the call `id`, or gives it input. The bytes are copied. 0, or -1 if there is no such engine. */
int32_t unibus_submit(uint64_t engine, uint64_t id, const uint8_t *json, size_t json_length, const uint8_t *body,
                      size_t body_length);

/* Ends a call. Results that it has already queued still arrive. */
void unibus_cancel(uint64_t engine, uint64_t id);

/* Waits up to `wait_ms` for results, copies whole frames into `buffer`, and returns their bytes. A number above
 * `capacity` is the size of the next frame, and nothing was copied. -1 if there is no such engine, or it was stopped. */
int64_t unibus_poll(uint64_t engine, uint8_t *buffer, size_t capacity, uint32_t wait_ms);

/* Begins the next job or request of the call `id`, which is `work` or `serve`, copies it into `buffer`, and returns its
 * bytes. Call it when the handler can start at once. 0 if there is none. A number above `capacity` is the size of the
 * task, which waits for a call with a larger buffer. -1 if there is no such engine. */
int64_t unibus_take_task(uint64_t engine, uint64_t id, uint8_t *buffer, size_t capacity);

/* A descriptor that is readable while results wait, or -1. Neither read nor close it; unibus_stop closes it. */
int32_t unibus_wake_fd(uint64_t engine);

/* Ends all calls of an engine at once. The call `close` first waits for the messages in flight. */
void unibus_stop(uint64_t engine);

#endif
