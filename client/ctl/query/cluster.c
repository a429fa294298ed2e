/* The verb `cluster`: lists the members, and adds or removes one. */
#include "client/ctl/common/ask.h"
#include "client/ctl/common/show.h"
#include "client/ctl/common/table.h"
#include "client/ctl/common/text.h"
#include "client/ctl/query/query.h"

#include <string.h>
#include <time.h>

#define POLL_NS 100000000
#define RESTART_NS 1000000000U /* a request is lost if the daemon restarts meanwhile */
#define APPLY_S 30             /* beyond --timeout, while no job is waited for */

static int ask_members(struct ask *ask, const struct ctl *ctl, Seqsync__Admin__MemberChange *change,
                       struct error *error)
{
    Seqsync__Admin__Request request = SEQSYNC__ADMIN__REQUEST__INIT;

    request.question = SEQSYNC__ADMIN__QUESTION__QUESTION_MEMBERS;
    request.change = change;
    const int status = ask_request(ask, ctl, &request, error);
    return status == EX_OK && ask->answer->members == NULL
               ? error_set(error, EX_PROTOCOL, "PROTOCOL", "the answer holds no members")
               : status;
}

static int show_members(const struct ctl *ctl, const Seqsync__Admin__Members *members,
                        struct error *error)
{
    static const struct table_column columns[] = {
        {"NODE", 0}, {"STATE", 0}, {"ENDPOINT", 0}, {"PUBLIC-KEY", 0}};

    if (ctl->json) {
        json_t *list = json_array();
        for (size_t i = 0; i < members->n_members; i++) {
            const Seqsync__Admin__Member *member = members->members[i];
            json_array_append_new(
                list, json_pack("{s:o, s:o, s:o, s:o}", "name", text_json(member->name), "state",
                                text_json(member->state), "endpoint", text_json(member->endpoint),
                                "public_key", text_json(member->public_key)));
        }
        return show_json(ctl,
                         json_pack("{s:s, s:s, s:o}", "schema", "seqctl.cluster/1", "source",
                                   members->etcd ? "etcd" : "configuration", "members", list),
                         error);
    }
    struct table *table = table_new(columns, sizeof(columns) / sizeof(columns[0]));
    for (size_t i = 0; i < members->n_members; i++) {
        const Seqsync__Admin__Member *member = members->members[i];
        table_row(table);
        table_cell(table, "%s", member->name);
        table_cell(table, "%s", member->state);
        table_cell(table, "%s", member->endpoint[0] != '\0' ? member->endpoint : "-");
        table_cell(table, "%s", member->public_key[0] != '\0' ? member->public_key : "-");
    }
    const int status = ctl->quiet ? EX_OK : table_print(table, ctl, error);
    table_free(table);
    return status;
}

/* Names the jobs of @answer that @before lacks. */
static void note_jobs(const struct ctl *ctl, const Seqsync__Admin__Answer *answer,
                      const Seqsync__Admin__Answer *before)
{
    for (size_t i = 0; i < answer->n_jobs; i++) {
        bool told = false;
        for (size_t j = 0; before != NULL && j < before->n_jobs; j++) {
            told |= strcmp(before->jobs[j]->name, answer->jobs[i]->name) == 0;
        }
        if (!told) {
            error_note(ctl, "note", "waiting for job %s, which is not elastic; --force ends it",
                       answer->jobs[i]->name);
        }
    }
}

static time_t now_s(void)
{
    struct timespec now;

    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec;
}

/* Repeats the request until the daemon runs with the change. */
static int change_members(struct ask *last, const struct ctl *ctl,
                          Seqsync__Admin__MemberChange *change, struct error *error)
{
    struct ctl hasty = *ctl;
    time_t since_s = now_s();

    while (now_s() - since_s <= APPLY_S + (time_t)(ctl->timeout_ns / 1000000000)) {
        struct ask ask = ASK_NULL;
        const int status = ask_members(&ask, &hasty, change, error);
        if (status == EX_OK) {
            note_jobs(ctl, ask.answer, last->answer);
            ask_deinit(last);
            *last = ask;
            if (ask.answer->members->applied) {
                return EX_OK;
            }
            since_s = ask.answer->n_jobs > 0 ? now_s() : since_s;
            change->again |= ask.answer->members->accepted;
            hasty.timeout_ns = RESTART_NS;
        } else {
            ask_deinit(&ask);
            if (status != EX_UNAVAILABLE || last->answer == NULL) {
                return status;
            }
            *error = (struct error){.exit_status = EX_OK};
        }
        (void)nanosleep(&(struct timespec){.tv_nsec = POLL_NS}, NULL);
    }
    error_set(error, EX_TEMPFAIL, "TIMEOUT",
              "the daemon does not run with the new member list yet");
    return error_hint(error, "seqctl cluster members, and journalctl -u seqsyncd");
}

int members_run(struct ctl *ctl, struct error *error)
{
    Seqsync__Admin__MemberChange change = SEQSYNC__ADMIN__MEMBER_CHANGE__INIT;
    struct ask ask = ASK_NULL;
    char name[128];
    const bool adds = strcmp(ctl->words[0], "add") == 0;
    const bool changes = adds || strcmp(ctl->words[0], "remove") == 0;

    if ((!changes && (strcmp(ctl->words[0], "members") != 0 || ctl->force)) ||
        ctl->word_count != 1 + changes || (!adds && ctl->key != NULL)) {
        error_set(error, EX_USAGE, "USAGE",
                  "expected members, add NAME[=HOST[:PORT]] [--key KEY], or remove NAME");
        return error_hint(error, "seqctl cluster --help");
    }
    if (changes) {
        char *node = ctl->words[1];
        const size_t length = adds ? strcspn(node, "=") : strlen(node);
        (void)snprintf(name, sizeof(name), "%.*s", (int)length, node);
        change.name = name;
        change.address = node[length] == '=' ? node + length + 1 : node;
        change.public_key = (char *)(ctl->key != NULL ? ctl->key : "");
        change.remove = !adds;
        change.force = ctl->force;
    }
    int status =
        changes ? change_members(&ask, ctl, &change, error) : ask_members(&ask, ctl, NULL, error);
    if (status == EX_OK && ask.answer != NULL) {
        status = show_members(ctl, ask.answer->members, error);
    }
    ask_deinit(&ask);
    return status;
}
