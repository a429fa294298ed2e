#include "client/ctl/plan/plan_keys.h"

#include "proto/distance.h"

#include <math.h>
#include <seqsync/types.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#define NAME_BYTES 64
#define IGNORED_MAX 256 /* more than a note can list */
#define DIGITS "0123456789"

/* Copies at most @length bytes of @name in lower case, without separators. */
static char *fold(char out[NAME_BYTES], const char *name, size_t length)
{
    size_t used = 0;

    for (size_t i = 0; i < length && name[i] && used + 1 < NAME_BYTES; i++) {
        if (!strchr(" \t\n_-", name[i])) {
            out[used++] = (char)(name[i] >= 'A' && name[i] <= 'Z' ? name[i] - 'A' + 'a' : name[i]);
        }
    }
    out[used] = '\0';
    return out;
}

bool plan_name_is(const char *name, const char *names)
{
    char folded[NAME_BYTES];
    char known[NAME_BYTES];

    fold(folded, name, SIZE_MAX);
    for (size_t length; *names; names += length + (names[length] == ' ')) {
        length = strcspn(names, " ");
        if (*names == *folded && strcmp(folded, fold(known, names, length)) == 0) {
            return true;
        }
    }
    return false;
}

int plan_key_find(const struct plan_key *keys, const char *name)
{
    for (int i = 0; keys[i].names; i++) {
        if (plan_name_is(name, keys[i].names)) {
            return i;
        }
    }
    return -1;
}

void plan_keys_match(struct plan_reader *reader, json_t *object, const struct plan_key *keys,
                     struct plan_field *fields)
{
    for (int i = 0; keys[i].names; i++) {
        fields[i] = (struct plan_field){0};
    }
    for (void *item = json_object_iter(object); item; item = json_object_iter_next(object, item)) {
        const char *name = json_object_iter_key(item);
        const json_t *value = json_object_iter_value(item);
        const int i = plan_key_find(keys, name);

        if (i < 0) {
            if (json_object_size(reader->ignored) < IGNORED_MAX) {
                json_object_set_new_nocheck(reader->ignored, name, json_null());
            }
        } else if (!fields[i].value) {
            fields[i] = (struct plan_field){name, json_is_null(value) ? NULL : value};
        } else if (!json_is_null(value) && !json_equal(value, fields[i].value)) {
            plan_refuse(reader, "\"%.48s\" and \"%.48s\" mean the same but have different values",
                        fields[i].name, name);
        }
    }
}

/* Whether @name is the first of @names with a typo, or has all of its words, as "num_kv_heads" has
 * those of "heads_kv". */
static bool resembles(const char *name, const char *names)
{
    char folded[NAME_BYTES];
    char known[NAME_BYTES];
    const size_t length = strlen(fold(known, names, strcspn(names, " ")));
    const uint32_t distance = edit_distance(fold(folded, name, SIZE_MAX), known);
    const bool is_swap = strlen(folded) == length && strspn(known, folded) == length;

    if (distance <= (length > 5 || is_swap ? 2 : 1)) {
        return true;
    }
    for (size_t word; *names && *names != ' '; names += word + (names[word] == '_')) {
        word = strcspn(names, "_ ");
        if (!strstr(folded, fold(known, names, word))) {
            return false;
        }
    }
    return true;
}

void plan_keys_check_spelling(struct plan_reader *reader, json_t *object,
                              const struct plan_key *keys, const struct plan_field *fields,
                              uint32_t wanted)
{
    for (void *item = json_object_iter(object); item; item = json_object_iter_next(object, item)) {
        const char *name = json_object_iter_key(item);
        const json_t *value = json_object_iter_value(item);
        const char *nearest = NULL;

        if (json_is_null(value) || plan_key_find(keys, name) >= 0) {
            continue;
        }
        for (int i = 0; keys[i].names; i++) {
            if ((wanted & PLAN_KEY(i)) && !fields[i].name &&
                (!keys[i].suits || keys[i].suits(value)) && resembles(name, keys[i].names) &&
                (!nearest || strstr(keys[i].names, nearest))) {
                nearest = keys[i].names;
            }
        }
        if (nearest) {
            plan_refuse(reader, "\"%.48s\" is not known: did you mean \"%.*s\"? If not, remove it",
                        name, (int)strcspn(nearest, " "), nearest);
        }
    }
}

/* Whether @text is like 7,000 or 7.000: seven thousand or seven, depending on the country. */
static bool may_be_grouped(const char *text)
{
    const size_t digits = strspn(text, DIGITS);

    return digits >= 1 && digits <= 3 && text[0] != '0' && text[digits] &&
           strchr(".,' ", text[digits]) && strspn(text + digits + 1, DIGITS) == 3 &&
           !strpbrk(text, "eE");
}

static bool parse_number(const json_t *value, double *ret)
{
    const char *text = json_string_value(value);
    char copy[NAME_BYTES];
    char *end;

    *ret = json_number_value(value);
    if (!text) {
        return json_is_number(value);
    }
    if (json_string_length(value) >= sizeof(copy) ||
        strspn(text, DIGITS "+-.,eE ") != json_string_length(value) ||
        may_be_grouped(text + strspn(text, "+- "))) {
        return false;
    }
    for (size_t i = 0; i <= json_string_length(value); i++) {
        copy[i] = (char)(text[i] == ',' ? '.' : text[i]);
    }
    *ret = strtod(copy, &end);
    return end > copy && end[strspn(end, " ")] == '\0' && isfinite(*ret);
}

bool plan_is_number(const json_t *value)
{
    double number;

    return parse_number(value, &number);
}

bool plan_whole(const json_t *value, int64_t *ret)
{
    double number;

    if (!parse_number(value, &number) || number != floor(number)) {
        return false;
    }
    *ret = number >= 0x1p63 ? INT64_MAX : (int64_t)MAX(number, -0x1p63);
    return true;
}

static void refuse_value(struct plan_reader *reader, struct plan_field field, const char *expected)
{
    const char *text = json_string_value(field.value);
    char shown[NAME_BYTES];

    if (text) {
        (void)snprintf(shown, sizeof(shown), "\"%.48s\"", text);
    } else if (json_is_number(field.value)) {
        (void)snprintf(shown, sizeof(shown), "%.15g", json_number_value(field.value));
    } else {
        (void)snprintf(shown, sizeof(shown), "%s",
                       json_is_boolean(field.value) ? "a boolean" : "a list or object");
    }
    plan_refuse(reader, "\"%.48s\" is %s, but must be %s%s", field.name, shown, expected,
                text && may_be_grouped(text) ? ", without a thousands separator or 3 decimals"
                                             : "");
}

int64_t plan_count(struct plan_reader *reader, struct plan_field field, int64_t least,
                   int64_t otherwise)
{
    char expected[NAME_BYTES];
    int64_t count;

    if (plan_whole(field.value, &count) && count >= least && count <= SEQSYNC_TOKENS_MAX) {
        return count;
    }
    if (field.value) {
        (void)snprintf(expected, sizeof(expected), "a whole number from %d to %d", (int)least,
                       SEQSYNC_TOKENS_MAX);
        refuse_value(reader, field, expected);
    }
    return otherwise;
}

double plan_number(struct plan_reader *reader, struct plan_field field, double otherwise)
{
    double number;

    if (parse_number(field.value, &number)) {
        return number;
    }
    if (field.value) {
        refuse_value(reader, field, "a number");
    }
    return otherwise;
}

bool plan_flag(struct plan_reader *reader, struct plan_field field, bool otherwise)
{
    const char *text = json_string_value(field.value);

    if (json_is_boolean(field.value) || (text && plan_name_is(text, "true false"))) {
        return text ? plan_name_is(text, "true") : json_is_true(field.value);
    }
    if (field.value) {
        refuse_value(reader, field, "true or false");
    }
    return otherwise;
}
