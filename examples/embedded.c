/* Runs a broker inside this program, produces two records and reads them back.
 *
 *   cargo build --release -p tailwater-c
 *   cc examples/embedded.c -Isrc/c/include -Ltarget/release -ltailwater -o embedded
 *   LD_LIBRARY_PATH=target/release ./embedded
 */
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include <tailwater.h>

static void check(TailwaterStatus status) {
    if (status != TAILWATER_STATUS_OK) {
        fprintf(stderr, "%s\n", tailwater_last_error());
        exit(EXIT_FAILURE);
    }
}

int main(void) {
    /* Use {"data-dir", "data"} instead to keep the records. */
    const TailwaterSetting settings[] = {{"in-memory", "true"}};
    TailwaterBroker *broker;
    check(tailwater_start(settings, 1, &broker));
    check(tailwater_health(broker));
    printf("listening on %s\n", tailwater_address(broker));

    const char *texts[] = {"hello", "world"};
    for (size_t i = 0; i < 2; i++) {
        const TailwaterBytes no_key = {NULL, 0};
        const TailwaterBytes value = {(const uint8_t *)texts[i], strlen(texts[i])};
        check(tailwater_produce(broker, "greetings", 0, no_key, value, NULL));
    }

    TailwaterRecords *fetched;
    check(tailwater_fetch(broker, "greetings", 0, 0, 5000, &fetched));
    for (size_t i = 0; i < fetched->count; i++) {
        const TailwaterRecord *record = &fetched->records[i];
        printf("%" PRId64 " %.*s\n", record->offset, (int)record->value.len, (const char *)record->value.data);
    }
    tailwater_records_free(fetched);

    check(tailwater_stop(broker));
    return EXIT_SUCCESS;
}
