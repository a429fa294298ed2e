#include "daemon/cluster/etcd/values.h"

#include "daemon/host/config_parse.h"

#include <jansson.h>
#include <stdlib.h>
#include <string.h>

uint32_t members_find(const struct config *config, const char *name)
{
    for (uint32_t i = 0; name != NULL && i < config->member_count; i++) {
        if (strcmp(config->members[i].name, name) == 0) {
            return i;
        }
    }
    return MEMBERS_NONE;
}

bool members_equal(const struct config_member *a, const struct config_member *b)
{
    return strcmp(a->name, b->name) == 0 && strcmp(a->endpoint, b->endpoint) == 0 &&
           strcmp(a->public_key, b->public_key) == 0;
}

char *members_format(const struct config *config, bool force)
{
    const struct config_key *key = &config_keys[config_key_find("peers", "member")];
    char value[CONFIG_VALUE_MAX];
    char *text = NULL;
    size_t size = 0;
    FILE *out = open_memstream(&text, &size);

    if (out == NULL) {
        return NULL;
    }
    (void)fprintf(out, "%s[peers]\n", force ? MEMBERS_FORCE : "");
    for (uint32_t i = 0; i < config->member_count; i++) {
        config_key_format(config, key, i, value);
        config_write(key, value, out);
    }
    if (fclose(out) != 0) {
        free(text);
        return NULL;
    }
    return text;
}

bool members_parse(struct config *config, const char *text, char *ret_why, size_t size)
{
    struct config_problems problems = {0};
    struct config *parsed = calloc(1, sizeof(*parsed)); /* so that @text sets no other key */

    if (parsed != NULL) {
        config_parse(parsed, text, strlen(text), "members", CONFIG_FILE, &problems);
    }
    if (parsed == NULL || parsed->member_count == 0) {
        config_complain(&problems, parsed == NULL ? "out of memory" : "it names no member");
    }
    if (parsed != NULL && problems.count == 0) {
        memcpy(config->members, parsed->members, parsed->member_count * sizeof(*parsed->members));
        config->member_count = parsed->member_count;
        config->node = MEMBERS_NONE;
        config_check_members(config, &problems);
    }
    free(parsed);
    (void)snprintf(ret_why, size, "%.*s", (int)strcspn(problems.text, "\n"), problems.text);
    return problems.count == 0;
}

char *record_format(const struct config *config, const struct job_record *record)
{
    json_t *nodes = json_array();

    for (uint32_t seat = 0; seat < record->seat_count; seat++) {
        const uint32_t node = record->nodes[seat];
        const char *name = node < config->member_count ? config->members[node].name : "";
        (void)json_array_append_new(nodes, node == RECORD_ABSENT ? json_null() : json_string(name));
    }
    const bool whole = json_array_size(nodes) == record->seat_count;
    json_t *value =
        json_pack("{s:I, s:o}", "generation", (json_int_t)record->generation, "nodes", nodes);
    char *text = whole ? json_dumps(value, JSON_COMPACT) : NULL;
    json_decref(value);
    return text;
}

bool record_parse(const struct config *config, const char *text, struct job_record *record)
{
    json_t *value = json_loads(text, JSON_REJECT_DUPLICATES, NULL);
    const json_t *nodes = json_object_get(value, "nodes");
    const json_int_t generation = json_integer_value(json_object_get(value, "generation"));
    const size_t count = json_array_size(nodes);
    bool valid =
        generation > 0 && generation < INT64_MAX && count > 0 && count <= SEQSYNC_RANKS_MAX;

    for (size_t seat = 0; valid && seat < count; seat++) {
        const json_t *name = json_array_get(nodes, seat);
        const uint32_t node = members_find(config, json_string_value(name));
        valid = json_is_null(name) || json_is_string(name);
        record->nodes[seat] = node != MEMBERS_NONE ? (uint16_t)node : RECORD_REMOVED;
        if (json_is_null(name)) {
            record->nodes[seat] = RECORD_ABSENT;
        }
    }
    record->generation = valid ? (uint64_t)generation : 1;
    record->seat_count = valid ? (uint32_t)count : 0;
    json_decref(value);
    return valid;
}
