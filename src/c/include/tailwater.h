/* Runs a Kafka-compatible broker inside the calling process. See docs/embedding.md. */

#ifndef TAILWATER_H
#define TAILWATER_H

/* Generated from src/c/src by `UPDATE_HEADER=1 cargo test -p tailwater-c`. Do not edit. */

#include <stddef.h>
#include <stdint.h>

/**
 * The result of a call. For any value but `TAILWATER_STATUS_OK`, `tailwater_last_error` has a
 * message.
 */
typedef enum TailwaterStatus {
  /**
   * The call succeeded.
   */
  TAILWATER_STATUS_OK = 0,
  /**
   * An argument or a setting is invalid.
   */
  TAILWATER_STATUS_INVALID_ARGUMENT = 1,
  /**
   * The broker did not start, for example because its address or data directory is in use.
   */
  TAILWATER_STATUS_START_FAILED = 2,
  /**
   * The broker is a cluster node that has not joined its cluster yet, or is fenced.
   */
  TAILWATER_STATUS_NOT_READY = 3,
  /**
   * The broker has stopped after a fatal error. Free the handle with `tailwater_stop`.
   */
  TAILWATER_STATUS_FAILED = 4,
  /**
   * The broker rejected a request, or did not respond in time.
   */
  TAILWATER_STATUS_REQUEST_FAILED = 5,
  /**
   * The library has a bug.
   */
  TAILWATER_STATUS_PANICKED = 6,
} TailwaterStatus;

/**
 * A running broker. Any number of threads may use it at once.
 */
typedef struct TailwaterBroker TailwaterBroker;

/**
 * A configuration key and its value, both NUL-terminated UTF-8. `tailwater config --example` lists
 * the keys.
 */
typedef struct TailwaterSetting {
  /**
   * The key, such as "in-memory", "data-dir" or "num.partitions".
   */
  const char *key;
  /**
   * The value.
   */
  const char *value;
} TailwaterSetting;

/**
 * A key or a value. It is null if `data` is NULL and `len` is 0, which differs from an empty one.
 */
typedef struct TailwaterBytes {
  /**
   * The first byte. The bytes are not NUL-terminated.
   */
  const uint8_t *data;
  /**
   * The number of bytes.
   */
  size_t len;
} TailwaterBytes;

/**
 * A fetched record.
 */
typedef struct TailwaterRecord {
  /**
   * The record's offset in its partition.
   */
  int64_t offset;
  /**
   * The timestamp in Unix milliseconds, or -1 if there is none.
   */
  int64_t timestamp_ms;
  /**
   * The key.
   */
  struct TailwaterBytes key;
  /**
   * The value.
   */
  struct TailwaterBytes value;
} TailwaterRecord;

/**
 * The result of `tailwater_fetch`.
 */
typedef struct TailwaterRecords {
  /**
   * The records, in offset order.
   */
  const struct TailwaterRecord *records;
  /**
   * The number of records.
   */
  size_t count;
  /**
   * The offset to fetch next.
   */
  int64_t next_offset;
} TailwaterRecords;

#ifdef __cplusplus
extern "C" {
#endif // __cplusplus

/**
 * Starts a broker and stores its handle in `*broker`, or NULL on failure. Blocks until the broker
 * accepts clients.
 *
 * The settings must include "data-dir", or "in-memory" with the value "true". By default the
 * broker listens on a free port of 127.0.0.1, with one shard and 256 MiB of memory.
 *
 * # Safety
 * `settings` must point to `count` settings, and `broker` must be writable.
 */
enum TailwaterStatus tailwater_start(const struct TailwaterSetting *settings,
                                     size_t count,
                                     struct TailwaterBroker **broker);

/**
 * Returns the broker's "HOST:PORT", for use as `bootstrap.servers`. The string is valid until
 * `tailwater_stop`. Returns NULL if `broker` is NULL.
 *
 * # Safety
 * `broker` must be a handle that has not been stopped.
 */
const char *tailwater_address(const struct TailwaterBroker *broker);

/**
 * Returns `TAILWATER_STATUS_OK` if the broker is serving clients. Never blocks.
 *
 * # Safety
 * `broker` must be a handle that has not been stopped.
 */
enum TailwaterStatus tailwater_health(const struct TailwaterBroker *broker);

/**
 * Appends one record to a partition with acks=all, and stores its offset in `*offset` unless that
 * is NULL. A missing topic is created if `auto.create.topics.enable` allows it.
 *
 * Retries for up to 10 seconds. After a failure, the record may or may not have been written.
 *
 * # Safety
 * `broker` must be a handle that has not been stopped, `topic` NUL-terminated, and `key` and
 * `value` readable.
 */
enum TailwaterStatus tailwater_produce(const struct TailwaterBroker *broker,
                                       const char *topic,
                                       int32_t partition,
                                       struct TailwaterBytes key,
                                       struct TailwaterBytes value,
                                       int64_t *offset);

/**
 * Reads committed records of a partition from `offset` on, and stores them in `*records`, or NULL
 * on failure. Waits up to `wait_ms` for the first record. The result may be empty, and need not
 * reach the end of the partition: continue from its `next_offset`. Free it with
 * `tailwater_records_free`.
 *
 * # Safety
 * `broker` must be a handle that has not been stopped, `topic` NUL-terminated, and `records`
 * writable.
 */
enum TailwaterStatus tailwater_fetch(const struct TailwaterBroker *broker,
                                     const char *topic,
                                     int32_t partition,
                                     int64_t offset,
                                     uint32_t wait_ms,
                                     struct TailwaterRecords **records);

/**
 * Frees the result of `tailwater_fetch`, which stays valid until then even if the broker stops.
 * Ignores NULL.
 *
 * # Safety
 * `records` must come from `tailwater_fetch`, and must not be used again.
 */
void tailwater_records_free(struct TailwaterRecords *records);

/**
 * Shuts the broker down gracefully and frees the handle, whatever the result. Returns
 * `TAILWATER_STATUS_FAILED` if the broker had failed. Ignores NULL.
 *
 * # Safety
 * `broker` must be a handle that no other thread is using, and must not be used again.
 */
enum TailwaterStatus tailwater_stop(struct TailwaterBroker *broker);

/**
 * Returns the message of the last failed call on this thread, or "" if there was none. The string
 * is valid until another call fails on this thread, or the thread exits.
 */
const char *tailwater_last_error(void);

#ifdef __cplusplus
}  // extern "C"
#endif  // __cplusplus

#endif  /* TAILWATER_H */
