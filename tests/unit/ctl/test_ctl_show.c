/* What seqctl shows, and how it says that it cannot. */
#include "client/ctl/common/show.h"
#include "client/ctl/common/table.h"
#include "client/ctl/query/query.h"

#include "tests/support/tmp.h"
#include "tests/unit/ctl/test_ctl_answer.h"

// clang-format off
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <cmocka.h>
// clang-format on
#include <fcntl.h>
#include <locale.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <unistd.h>

struct fixture {
    struct tmp tmp;
    char endpoint[TMP_PATH_MAX + 8];
    char path[TMP_PATH_MAX];
    struct ctl ctl;
    struct error error;
    char *out;
    size_t out_size;
};

static int setup(void **state)
{
    struct fixture *f = calloc(1, sizeof(*f));
    tmp_make(&f->tmp);
    tmp_file(&f->tmp, f->path, "admin");
    snprintf(f->endpoint, sizeof(f->endpoint), "ipc://%s", f->path);
    f->ctl = (struct ctl){.admin = f->endpoint, .timeout_ns = 20000000000u};
    *state = f;
    return 0;
}

static int teardown(void **state)
{
    struct fixture *f = *state;
    tmp_remove(&f->tmp);
    free(f->out);
    free(f);
    return 0;
}

static char *job_word[] = {(char *)"cockatoo", NULL};

/* Runs one verb; its output is in f->out then. */
static int show(struct fixture *f, int (*verb)(struct ctl *ctl, struct error *error))
{
    free(f->out);
    f->out = NULL;
    f->error = (struct error){0};
    f->ctl.out = open_memstream(&f->out, &f->out_size);
    int status = verb(&f->ctl, &f->error);
    fclose(f->ctl.out);
    return status;
}

static int show_answered(struct fixture *f, enum answer_mode mode, const char *health,
                         int (*verb)(struct ctl *ctl, struct error *error))
{
    struct answerer *answerer = answerer_new(f->endpoint, mode, health);
    assert_non_null(answerer);
    int status = show(f, verb);
    assert_true(answerer_free(answerer));
    return status;
}

/* The answer as JSON; the caller frees it. */
static json_t *answered_json(struct fixture *f, const char *schema,
                             int (*verb)(struct ctl *ctl, struct error *error), int expected)
{
    json_error_t error;
    f->ctl.json = true;
    f->ctl.format = CTL_JSON;
    assert_int_equal(show_answered(f, ANSWER_WELL, "ok", verb), expected);
    json_t *root = json_loads(f->out, 0, &error);
    assert_non_null(root);
    assert_string_equal(json_string_value(json_object_get(root, "schema")), schema);
    return root;
}

static void status_exits_with_the_health(void **state)
{
    struct fixture *f = *state;
    assert_int_equal(show_answered(f, ANSWER_WELL, "ok", status_run), 0);
    assert_non_null(strstr(f->out, "health  OK"));
    assert_null(strstr(f->out, "STRAGGLER"));
    assert_non_null(strstr(f->out, "up 1 h 0 min"));
    assert_non_null(strstr(f->out, "512.0 MiB of 2.0 GiB"));
    assert_non_null(strstr(f->out, "4 unexpected   5 duplicate   6 resent\n"));
    assert_int_equal(show_answered(f, ANSWER_WELL, "warn", status_run), 1);
    assert_non_null(strstr(f->out, " WARN  SHARD_STRAGGLER rank 5 is 1.47x the median\n"));
    f->ctl.quiet = true;
    assert_int_equal(show_answered(f, ANSWER_WELL, "critical", status_run), 2);
    assert_string_equal(f->out, "");
}

static void status_json_tells_code_and_text_of_each_problem(void **state)
{
    struct fixture *f = *state;
    f->ctl.json = true;
    assert_int_equal(show_answered(f, ANSWER_WELL, "warn", status_run), 1);
    json_t *root = json_loads(f->out, 0, NULL);
    const char *code;
    const char *text;
    assert_int_equal(
        json_unpack(root, "{s:[{s:s, s:s}]}", "problems", "code", &code, "text", &text), 0);
    assert_string_equal(code, "SHARD_STRAGGLER");
    assert_string_equal(text, "rank 5 is 1.47x the median");
    assert_int_equal(json_integer_value(json_object_get(root, "rejected_frames")), 3);
    assert_int_equal(json_integer_value(json_object_get(root, "unexpected_frames")), 4);
    assert_int_equal(json_integer_value(json_object_get(root, "duplicate_frames")), 5);
    assert_int_equal(json_integer_value(json_object_get(root, "resent_frames")), 6);
    json_decref(root);
}

static void nodes_are_a_table_in_any_format(void **state)
{
    struct fixture *f = *state;
    f->ctl.ascii = true;
    assert_int_equal(show_answered(f, ANSWER_WELL, "ok", nodes_run), 0);
    assert_non_null(strstr(f->out, "NODE"));
    assert_non_null(strstr(f->out, "silent for 4 s"));
    assert_non_null(strstr(f->out, "25%"));
    assert_null(strstr(f->out, "ENDPOINT"));
    f->ctl.no_headers = true;
    f->ctl.format = CTL_WIDE;
    assert_int_equal(show_answered(f, ANSWER_WELL, "ok", nodes_run), 0);
    assert_null(strstr(f->out, "NODE"));
    assert_non_null(strstr(f->out, "tcp://10.0.0.1:7400"));
    f->ctl.format = CTL_NAME;
    assert_int_equal(show_answered(f, ANSWER_WELL, "ok", nodes_run), 0);
    assert_string_equal(f->out, "node-a\nnode-b\n");
}

/* Bytes, seconds and fractions, and nothing where nothing is known. */
static void formats_of_tables_are_refused_where_there_is_none(void **state)
{
    struct fixture *f = *state;
    f->ctl.format = CTL_CSV;
    assert_int_equal(show(f, status_run), EX_USAGE);
    assert_string_equal(f->error.message, "seqctl status has no format csv");
    assert_string_equal(f->error.cause, "expected table, wide or json");
    f->ctl.format = CTL_NAME;
    assert_int_equal(show(f, version_run), EX_USAGE);
    assert_string_equal(f->error.message, "seqctl version has no format name");
    assert_string_equal(f->out, "");
}

static void csv_has_plain_numbers(void **state)
{
    struct fixture *f = *state;
    f->ctl.format = CTL_CSV;
    assert_int_equal(show_answered(f, ANSWER_WELL, "ok", nodes_run), 0);
    assert_string_equal(f->out,
                        "NODE,STATE,ROLE,WORKERS,TOKENS,ARENA,USED,RTT,RATE,SILENT,VERSION,"
                        "ENDPOINT,REASON\n"
                        "node-a,down,conductor,2,20160,,,0.0002,117440512,4,0.1.0,"
                        "tcp://10.0.0.1:7400,silent for 4 s\n"
                        "node-b,up,,2,20160,536870912,0.25,,,,0.1.0,tcp://10.0.0.1:7400,\n");
    f->ctl.no_headers = true;
    assert_int_equal(show_answered(f, ANSWER_WELL, "ok", jobs_run), 0);
    assert_string_equal(f->out, "cockatoo,running,18,2,2,1000,61234,1.32,0.25,1 0.5 0.25,1.38,"
                                ",,,,,,,,,1.0e-07,3.0e-06,1,,root,0,,,,\n");
    f->ctl.words = job_word;
    f->ctl.word_count = 1;
    assert_int_equal(show_answered(f, ANSWER_WELL, "ok", shards_run), 0);
    assert_non_null(strstr(f->out, "\n1,node-b,4242,100,1:0..99,3,1000,1024,512,0,0.0911,0.0944,,"
                                   "0.5,,,,,,,,,,kv 3 of step 19\n"));
    assert_non_null(strstr(f->out, ",0.0443,0.5,,,,3145728,0.25,0.0125,3145728,0.25,0.0125,kv 3"));
}

static void jobs_show_their_losses_as_a_line(void **state)
{
    struct fixture *f = *state;
    assert_int_equal(show_answered(f, ANSWER_WELL, "ok", jobs_run), 0);
    assert_non_null(strstr(f->out, "cockatoo"));
    assert_non_null(strstr(f->out, "61.2k"));
    f->ctl.ascii = true;
    assert_int_equal(show_answered(f, ANSWER_WELL, "ok", jobs_run), 0);
    assert_non_null(strstr(f->out, "#-_"));
    json_t *root = answered_json(f, "seqctl.jobs/1", jobs_run, 0);
    double loss;
    assert_int_equal(json_unpack(root, "{s:[{s:f}]}", "jobs", "loss", &loss), 0);
    assert_true(loss == 0.25);
    json_decref(root);
}

static void shards_say_who_holds_which_tokens_of_which_sequence(void **state)
{
    struct fixture *f = *state;
    f->ctl.words = job_word;
    f->ctl.word_count = 1;
    assert_int_equal(show_answered(f, ANSWER_WELL, "ok", shards_run), 0);
    assert_non_null(strstr(f->out, "0:0..99 +4 more"));
    assert_non_null(strstr(f->out, "1:0..99"));
    assert_non_null(strstr(f->out, "94.4 ms"));
    assert_non_null(strstr(f->out, ", predicted 133 ms"));
    assert_non_null(strstr(f->out, "imbalance 1.38, predicted 1.04"));
    assert_non_null(strstr(f->out, " rank 0 is 50% as fast as the fastest"));
    assert_non_null(strstr(f->out, "kv 3 of step 19"));
    assert_non_null(strstr(f->out, "1.0 KiB of 2.0 KiB planned"));
    assert_non_null(
        strstr(f->out, " links between nodes: 12.0 MiB/s (node-b to node-a) to 112.0 MiB/s"));
    assert_null(strstr(f->out, "scale"));
    f->ctl.format = CTL_WIDE;
    assert_int_equal(show_answered(f, ANSWER_WELL, "ok", shards_run), 0);
    assert_non_null(strstr(f->out, "0:800..899"));
    assert_non_null(strstr(f->out, "3.0 MiB"));
    assert_non_null(strstr(f->out, "12.5 ms"));
    assert_non_null(strstr(f->out, "4242"));
    assert_non_null(strstr(f->out, "50%"));
}

/* Written after the last of what a terminal is to show. */
#define TERMINAL_END '\f'

/* The table as a terminal of @columns characters shows it. */
static void shards_on_terminal(struct fixture *f, uint16_t columns, char *out, size_t size)
{
    const struct winsize window = {.ws_row = 24, .ws_col = columns};
    int master = posix_openpt(O_RDWR | O_NOCTTY);
    assert_true(master >= 0);
    assert_int_equal(grantpt(master) | unlockpt(master), 0);
    FILE *terminal = fopen(ptsname(master), "r+e");
    assert_non_null(terminal);
    assert_int_equal(ioctl(master, TIOCSWINSZ, &window), 0);
    struct table *table = table_new((const struct table_column[]){{"RANK", TABLE_RIGHT},
                                                                  {"HOLDS", TABLE_TRUNC},
                                                                  {"TILES", TABLE_SPARE},
                                                                  {"AREA", TABLE_SPARE}},
                                    4);
    table_row(table);
    table_cell(table, "%d", 0);
    table_cell(table, "%s", "0:0..143");
    table_cell(table, "%d", 31);
    table_cell(table, "%d", 41);
    struct ctl ctl = {.out = terminal};
    assert_int_equal(table_print(table, &ctl, &f->error), EX_OK);
    table_free(table);
    /* A terminal hands on what it was given in parts of any size. */
    fputc(TERMINAL_END, terminal);
    fflush(terminal);
    size_t length = 0;
    while (length == 0 || out[length - 1] != TERMINAL_END) {
        ssize_t got = read(master, out + length, size - 1 - length);
        assert_true(got > 0);
        length += (size_t)got;
    }
    out[length - 1] = '\0';
    fclose(terminal);
    close(master);
}

static void narrow_terminal_is_spared_the_spare_columns(void **state)
{
    char out[512];
    /* RANK and HOLDS need 13, TILES 6 and AREA 5 more. */
    shards_on_terminal(*state, 24, out, sizeof(out));
    assert_non_null(strstr(out, "TILES"));
    assert_non_null(strstr(out, "AREA"));
    shards_on_terminal(*state, 23, out, sizeof(out));
    assert_null(strstr(out, "TILES"));
    assert_non_null(strstr(out, "AREA"));
    shards_on_terminal(*state, 13, out, sizeof(out));
    assert_null(strstr(out, "AREA"));
    assert_non_null(strstr(out, "0:0..143"));
    shards_on_terminal(*state, 11, out, sizeof(out));
    assert_string_equal(out, "RANK HOLDS\r\n   0 0:0..1\r\n");
}

static void wide_characters_take_two_columns(void **state)
{
    struct fixture *f = *state;
    char out[64] = "";
    struct ctl ctl = {.out = fmemopen(out, sizeof(out), "w")};
    struct table *table = table_new((const struct table_column[]){{"NAME", 0}, {"N", 0}}, 2);
    table_row(table);
    table_cell(table, "%s", "日本é");
    table_cell(table, "%d", 1);
    assert_int_equal(table_print(table, &ctl, &f->error), EX_OK);
    table_free(table);
    fclose(ctl.out);
    assert_string_equal(out, "NAME  N\n日本é 1\n");
}

static void heat_map_has_a_row_for_each_query_rank_and_a_scale(void **state)
{
    struct fixture *f = *state;
    f->ctl.words = job_word;
    f->ctl.word_count = 1;
    f->ctl.heat = true;
    assert_int_equal(show_answered(f, ANSWER_WELL, "ok", shards_run), 0);
    assert_non_null(strstr(f->out, "    0 node-a   | ░░██\n"));
    assert_non_null(strstr(f->out, "    1 node-b   | ░░  \n"));
    assert_non_null(strstr(f->out, " scale  ░ from 1.00k  ▒ from 1.75k  ▓ from 2.50k  █ from 3.25k "
                                   "to 4.00k query-key pairs"));
    f->ctl.ascii = true;
    assert_int_equal(show_answered(f, ANSWER_WELL, "ok", shards_run), 0);
    assert_non_null(strstr(f->out, "    0 node-a   | ..##\n"));
}

static void shards_json_has_chunks_and_cells(void **state)
{
    struct fixture *f = *state;
    f->ctl.words = job_word;
    f->ctl.word_count = 1;
    json_t *root = answered_json(f, "seqctl.shards/1", shards_run, 0);
    json_t *shards = json_object_get(root, "shards");
    assert_int_equal(json_array_size(shards), 2);
    json_t *first = json_array_get(shards, 0);
    assert_int_equal(json_array_size(json_object_get(first, "chunks")), 5);
    int source;
    int area;
    assert_int_equal(json_unpack(json_array_get(json_object_get(first, "cells"), 1), "{s:i, s:i}",
                                 "source", &source, "area", &area),
                     0);
    assert_int_equal(source, 1);
    assert_int_equal(area, 4000);
    assert_true(json_is_null(json_object_get(json_array_get(shards, 1), "wait_seconds")));
    double busy;
    assert_int_equal(json_unpack(first, "{s:{s:f}}", "gradients", "busy_seconds", &busy), 0);
    assert_true(busy == 0.25);
    assert_true(json_is_object(json_object_get(first, "collectives")));
    assert_true(json_is_null(json_object_get(first, "keys")));
    json_t *links = json_object_get(root, "links");
    assert_int_equal(json_array_size(links), 2);
    const char *from, *to;
    double rate, planned, latency;
    assert_int_equal(json_unpack(json_array_get(links, 0), "{s:s, s:s, s:f, s:f, s:f}", "from",
                                 &from, "to", &to, "bytes_per_second", &rate,
                                 "planned_bytes_per_second", &planned, "latency_seconds", &latency),
                     0);
    assert_string_equal(from, "node-b");
    assert_string_equal(to, "node-a");
    assert_true(rate == 12 << 20 && planned == 64 << 20 && latency == 0.0001);
    json_decref(root);
}

static void version_answers_also_without_a_daemon(void **state)
{
    struct fixture *f = *state;
    assert_int_equal(show(f, version_run), 0);
    assert_non_null(strstr(f->out, "does not answer"));
    assert_int_equal(show_answered(f, ANSWER_PROTOCOL, "ok", version_run), 0);
    assert_null(strstr(f->out, "does not answer"));
    assert_non_null(strstr(f->out, "speaks another protocol: it speaks "));
    assert_int_equal(show_answered(f, ANSWER_WELL, "ok", version_run), 0);
    assert_non_null(strstr(f->out, "seqsyncd 0.1.0"));
    json_t *root = answered_json(f, "seqctl.version/1", version_run, 0);
    assert_string_equal(json_string_value(json_object_get(root, "daemon")), "0.1.0");
    json_decref(root);
}

static void refusal_is_told_in_the_daemons_words(void **state)
{
    struct fixture *f = *state;
    f->ctl.words = job_word;
    f->ctl.word_count = 1;
    assert_int_equal(show_answered(f, ANSWER_ERROR, "ok", shards_run), EX_DATAERR);
    assert_string_equal(f->error.code, "INVALID");
    assert_non_null(strstr(f->error.message, "\"cockatoo\""));
    assert_string_equal(f->error.message, "there is no job \"cockatoo\" on node-a");
    assert_string_equal(f->error.hint, "seqctl jobs");
    assert_string_equal(f->out, "");
}

static void endpoint_that_is_none_is_a_misuse(void **state)
{
    struct fixture *f = *state;
    f->ctl.admin = "bogus";
    assert_int_equal(show(f, status_run), EX_USAGE);
    assert_non_null(strstr(f->error.message, "\"bogus\""));
    assert_int_equal(show(f, version_run), EX_USAGE);
}

static void malformed_and_foreign_answers_are_errors_of_their_own(void **state)
{
    struct fixture *f = *state;
    assert_int_equal(show_answered(f, ANSWER_GARBAGE, "ok", status_run), EX_PROTOCOL);
    assert_string_equal(f->error.code, "PROTOCOL");
    assert_int_equal(show_answered(f, ANSWER_PROTOCOL, "ok", status_run), EX_PROTOCOL);
    assert_string_equal(f->error.code, "VERSION");
    assert_int_equal(show_answered(f, ANSWER_EMPTY, "ok", status_run), EX_PROTOCOL);
    f->ctl.quiet = true;
    f->ctl.local = true; /* A liveness probe passes between an upgrade and the restart. */
    assert_int_equal(show_answered(f, ANSWER_PROTOCOL, "ok", status_run), EX_OK);
    assert_int_equal(show_answered(f, ANSWER_GARBAGE, "ok", status_run), EX_PROTOCOL);
    f->ctl.words = job_word;
    f->ctl.word_count = 1;
    assert_int_equal(show_answered(f, ANSWER_EMPTY, "ok", shards_run), EX_PROTOCOL);
}

static void silence_ends_at_the_timeout(void **state)
{
    struct fixture *f = *state;
    f->ctl.timeout_ns = 50000000;
    assert_int_equal(show_answered(f, ANSWER_NEVER, "ok", status_run), EX_UNAVAILABLE);
    assert_string_equal(f->error.code, "TIMEOUT");
    assert_non_null(strstr(f->error.cause, "0.05 s"));
}

static void missing_daemon_is_noticed_at_once_and_by_its_errno(void **state)
{
    struct fixture *f = *state;
    assert_int_equal(show(f, status_run), EX_UNAVAILABLE);
    assert_string_equal(f->error.code, "UNREACHABLE");
    assert_non_null(strstr(f->error.message, f->endpoint));
    assert_non_null(strstr(f->error.cause, "No such file"));

    /* A socket that a dead daemon left. */
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    assert_true(strlen(f->path) < sizeof(address.sun_path));
    memcpy(address.sun_path, f->path, strlen(f->path) + 1);
    int fd = socket(AF_UNIX, SOCK_STREAM, 0);
    assert_int_equal(bind(fd, (struct sockaddr *)&address, sizeof(address)), 0);
    close(fd);
    f->ctl.admin = f->path; /* the short form of the endpoint */
    assert_int_equal(show(f, status_run), EX_UNAVAILABLE);
    assert_non_null(strstr(f->error.cause, "refused"));
}

static void error_has_three_lines_or_is_an_object(void **state)
{
    struct fixture *f = *state;
    char *err = NULL;
    size_t size;
    assert_int_equal(show(f, status_run), EX_UNAVAILABLE);
    f->ctl.err = open_memstream(&err, &size);
    error_print(&f->ctl, &f->error);
    fclose(f->ctl.err);
    assert_int_equal(strncmp(err, "error: no daemon answers at ipc://", 34), 0);
    assert_non_null(strstr(err, " (UNREACHABLE)\n  connect: No such file or directory\n  try: "));
    free(err);

    f->ctl.json = true;
    f->ctl.out = open_memstream(&err, &size);
    error_print(&f->ctl, &f->error);
    fclose(f->ctl.out);
    json_t *root = json_loads(err, 0, NULL);
    const char *code;
    const char *cause;
    assert_int_equal(
        json_unpack(root, "{s:{s:s, s:[s], s:n}}", "error", "code", &code, "cause", &cause, "rank"),
        0);
    assert_string_equal(code, "UNREACHABLE");
    json_decref(root);
    free(err);
}

int main(int argc, char **argv)
{
#define TEST(name) cmocka_unit_test_setup_teardown(name, setup, teardown)
    const struct CMUnitTest tests[] = {
        TEST(status_exits_with_the_health),
        TEST(status_json_tells_code_and_text_of_each_problem),
        TEST(nodes_are_a_table_in_any_format),
        TEST(formats_of_tables_are_refused_where_there_is_none),
        TEST(csv_has_plain_numbers),
        TEST(jobs_show_their_losses_as_a_line),
        TEST(shards_say_who_holds_which_tokens_of_which_sequence),
        TEST(narrow_terminal_is_spared_the_spare_columns),
        TEST(wide_characters_take_two_columns),
        TEST(heat_map_has_a_row_for_each_query_rank_and_a_scale),
        TEST(shards_json_has_chunks_and_cells),
        TEST(version_answers_also_without_a_daemon),
        TEST(refusal_is_told_in_the_daemons_words),
        TEST(endpoint_that_is_none_is_a_misuse),
        TEST(malformed_and_foreign_answers_are_errors_of_their_own),
        TEST(silence_ends_at_the_timeout),
        TEST(missing_daemon_is_noticed_at_once_and_by_its_errno),
        TEST(error_has_three_lines_or_is_an_object),
    };
    setlocale(LC_CTYPE, "C.UTF-8");
    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests(tests, NULL, NULL);
}
