/* Matches the keys of a record with the known ones, and reads their values. */
#ifndef SEQSYNC_CTL_PLAN_KEYS_H
#define SEQSYNC_CTL_PLAN_KEYS_H

#include "client/ctl/plan/plan_reader.h"

struct plan_key {
    /* The name, then any aliases, separated by spaces. NULL ends a table of keys. */
    const char *names;
    /* Whether a value suits this key, which tells "maks": "causal" from "task": "qa". NULL: any. */
    bool (*suits)(const json_t *value);
};

struct plan_field {
    const char *name;    /* as the file spells it; NULL if the key is absent */
    const json_t *value; /* NULL if the key is absent or null */
};

#define PLAN_KEY(index) (UINT32_C(1) << (index))

/* Whether @name is one of @names, regardless of letter case, spaces, '_' and '-'. */
bool plan_name_is(const char *name, const char *names);

/* The index of @name in @keys, or -1. */
int plan_key_find(const struct plan_key *keys, const char *name);

/* Fills one of @fields for each of @keys, and adds the other keys to reader->ignored. Refuses a key
 * that has two different values. */
void plan_keys_match(struct plan_reader *reader, json_t *object, const struct plan_key *keys,
                     struct plan_field *fields);

/* Refuses an unknown key that resembles an absent one of the set @wanted, made with PLAN_KEY():
 * ignoring it would plan with a default that was not meant. */
void plan_keys_check_spelling(struct plan_reader *reader, json_t *object,
                              const struct plan_key *keys, const struct plan_field *fields,
                              uint32_t wanted);

/* Whether @value is a number, or a string that holds one without ambiguity. */
bool plan_is_number(const json_t *value);

/* Whether @value is a whole number. Those beyond the range of @ret become its limits. */
bool plan_whole(const json_t *value, int64_t *ret);

/* The value of @field, or @otherwise if it has none or is refused. A count is a whole number from
 * @least to SEQSYNC_TOKENS_MAX. */
int64_t plan_count(struct plan_reader *reader, struct plan_field field, int64_t least,
                   int64_t otherwise);
double plan_number(struct plan_reader *reader, struct plan_field field, double otherwise);
bool plan_flag(struct plan_reader *reader, struct plan_field field, bool otherwise);

#endif
