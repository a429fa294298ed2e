#include "client/ctl/bench/bench_answer.h"

#include "client/ctl/common/show.h"
#include "client/ctl/common/table.h"
#include "client/ctl/common/text.h"

#include <string.h>
#include <unistd.h>

static const struct table_column columns[] = {
    {"NAME", 0},
    {"MEDIAN", TABLE_RIGHT},
    {"UNIT", 0},
    {"LEAST", TABLE_RIGHT},
    {"MOST", TABLE_RIGHT},
    {"SPREAD", TABLE_RIGHT},
    {"SAMPLES", TABLE_RIGHT | TABLE_WIDE},
};

void bench_answer_init(struct bench_answer *answer)
{
    *answer =
        (struct bench_answer){.rows = json_array(), .facts = json_object(), .notes = json_array()};
}

void bench_answer_deinit(struct bench_answer *answer)
{
    json_decref(answer->rows);
    json_decref(answer->facts);
    json_decref(answer->notes);
}

/* ---- reading ---- */

static void copy_text(char *out, size_t size, const json_t *value)
{
    const char *text = json_string_value(value);
    snprintf(out, size, "%s", text ? text : "");
}

/* Whether it is what a worker says that only lost another one. */
static bool is_bystander(const struct error *error)
{
    static const char *const codes[] = {"WORKER_LOST", "PEER_LOST", "JOB_FAILED", "WORKER_FAILED",
                                        "INTERRUPTED"};
    for (size_t i = 0; i < sizeof(codes) / sizeof(codes[0]); i++) {
        if (strcmp(error->code, codes[i]) == 0) {
            return true;
        }
    }
    return false;
}

static void read_error(struct bench_answer *answer, const json_t *object)
{
    struct error error = {.rank = -1};
    const json_t *rank = json_object_get(object, "rank");
    copy_text(error.code, sizeof(error.code), json_object_get(object, "code"));
    copy_text(error.message, sizeof(error.message), json_object_get(object, "message"));
    copy_text(error.cause, sizeof(error.cause),
              json_array_get(json_object_get(object, "cause"), 0));
    copy_text(error.hint, sizeof(error.hint), json_object_get(object, "hint"));
    copy_text(error.node, sizeof(error.node), json_object_get(object, "node"));
    error.rank = json_is_integer(rank) ? (int)json_integer_value(rank) : -1;
    if (!answer->failed || (is_bystander(&answer->error) && !is_bystander(&error))) {
        answer->error = error;
    }
    answer->failed = true;
}

static void read_object(struct bench_answer *answer, const json_t *object)
{
    const json_t *figure = json_object_get(object, "figure");
    const json_t *fact = json_object_get(object, "fact");
    json_t *note = json_object_get(object, "note");
    if (json_is_string(figure)) {
        json_array_append_new(answer->rows,
                              json_pack("{s:O, s:O, s:O, s:O, s:O, s:O}", "name", figure, "value",
                                        json_object_get(object, "value"), "unit",
                                        json_object_get(object, "unit"), "least",
                                        json_object_get(object, "least"), "most",
                                        json_object_get(object, "most"), "samples",
                                        json_object_get(object, "samples")));
    } else if (json_is_string(fact)) {
        json_object_set(answer->facts, json_string_value(fact), json_object_get(object, "value"));
    } else if (json_is_string(note)) {
        json_array_append(answer->notes, note);
        answer->degraded = answer->degraded || json_is_true(json_object_get(object, "degraded"));
    } else if (json_is_object(json_object_get(object, "error"))) {
        read_error(answer, json_object_get(object, "error"));
    }
}

void bench_answer_read(struct bench_answer *answer, const char *bytes, size_t length, FILE *stray)
{
    for (size_t at = 0; at < length;) {
        json_error_t wrong;
        const char *end = memchr(bytes + at, '\n', length - at);
        size_t line = end ? (size_t)(end - bytes) - at + 1 : length - at;
        json_t *object = json_loadb(bytes + at, length - at, JSON_DISABLE_EOF_CHECK, &wrong);
        if (json_is_object(object)) {
            read_object(answer, object);
            at += (size_t)wrong.position;
        } else {
            bool blank = strspn(bytes + at, " \n") >= line;
            fwrite(bytes + at, 1, blank ? 0 : line, stray);
            at += line;
        }
        json_decref(object);
    }
}

/* ---- showing ---- */

/* The processor's name as Linux gives it, or "unknown". */
static void read_cpu(char *out, size_t size)
{
    FILE *file = fopen("/proc/cpuinfo", "re");
    char line[256];
    snprintf(out, size, "unknown");
    while (file && fgets(line, sizeof(line), file)) {
        const char *colon = strchr(line, ':');
        if (strncmp(line, "model name", 10) == 0 && colon && colon[1] == ' ') {
            line[strcspn(line, "\n")] = '\0';
            snprintf(out, size, "%s", colon + 2);
            break;
        }
    }
    if (file) {
        fclose(file);
    }
}

static int show_as_json(const struct bench_answer *answer, const struct ctl *ctl, const char *kind,
                        const char *where, const char *cpu, struct error *error)
{
    return show_json(ctl,
                     json_pack("{s:s, s:s, s:o, s:{s:o, s:I}, s:O, s:O, s:O}", "schema",
                               "seqctl.bench/1", "bench", kind, "cluster", text_json(where),
                               "machine", "cpu", text_json(cpu), "cores",
                               (json_int_t)sysconf(_SC_NPROCESSORS_ONLN), "facts", answer->facts,
                               "notes", answer->notes, "rows", answer->rows),
                     error);
}

static double number_of(const json_t *row, const char *key)
{
    return json_number_value(json_object_get(row, key));
}

/* Bytes are counted, everything else is measured. */
static void add_number(struct table *table, const json_t *row, const char *key)
{
    bool counted = strcmp(json_string_value(json_object_get(row, "unit")), "B") == 0;
    table_cell(table, counted ? "%.0f" : "%.4g", number_of(row, key));
}

static void add_row(struct table *table, const json_t *row)
{
    double median = number_of(row, "value");
    double range = number_of(row, "most") - number_of(row, "least");
    table_row(table);
    table_cell(table, "%s", json_string_value(json_object_get(row, "name")));
    add_number(table, row, "value");
    table_cell(table, "%s", json_string_value(json_object_get(row, "unit")));
    add_number(table, row, "least");
    add_number(table, row, "most");
    if (number_of(row, "samples") > 1 && median > 0) {
        table_percent(table, range / median);
    } else {
        table_cell(table, "-");
    }
    table_cell(table, "%.0f", number_of(row, "samples"));
}

static int show_as_table(const struct bench_answer *answer, const struct ctl *ctl, const char *kind,
                         const char *where, const char *cpu, struct error *error)
{
    char text[512];
    const char *key;
    const json_t *value;
    size_t i;
    struct table *table = table_new(columns, sizeof(columns) / sizeof(columns[0]));
    bool talks = (ctl->format == CTL_TABLE || ctl->format == CTL_WIDE) && !ctl->no_headers;
    if (talks) {
        fprintf(ctl->out, " %-9s on %s", kind, text_clean(text, sizeof(text), where));
        json_object_foreach(answer->facts, key, value)
        {
            fprintf(ctl->out, ", %s %s", key,
                    text_clean(text, sizeof(text), json_string_value(value)));
        }
        fprintf(ctl->out, "\n %-9s %s, cores %ld\n", "machine", text_clean(text, sizeof(text), cpu),
                sysconf(_SC_NPROCESSORS_ONLN));
    }
    json_array_foreach(answer->notes, i, value)
    {
        fprintf(talks ? ctl->out : ctl->err, " %-9s %s\n", answer->degraded ? "WARN" : "note",
                text_clean(text, sizeof(text), json_string_value(value)));
    }
    fputs(talks ? "\n" : "", ctl->out);
    json_array_foreach(answer->rows, i, value)
    {
        add_row(table, value);
    }
    int status = table_print(table, ctl, error);
    table_free(table);
    return status;
}

int bench_answer_show(const struct bench_answer *answer, const struct ctl *ctl, const char *kind,
                      const char *where, struct error *error)
{
    char cpu[256];
    int status = EX_OK;
    read_cpu(cpu, sizeof(cpu));
    if (ctl->json) {
        status = show_as_json(answer, ctl, kind, where, cpu, error);
    } else if (!ctl->quiet) {
        status = show_as_table(answer, ctl, kind, where, cpu, error);
    }
    return status ? status : answer->degraded ? CTL_EXIT_WARN : EX_OK;
}
