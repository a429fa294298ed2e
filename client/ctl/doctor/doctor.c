/* The command `doctor`: asks the daemon, runs the checks and prints their findings. */
#include "client/ctl/doctor/doctor.h"

#include "client/ctl/common/show.h"
#include "client/ctl/common/text.h"
#include "client/ctl/doctor/check.h"

#include <stdarg.h>
#include <string.h>

#define FINDING_MAX 2048
#define QUESTIONS 3

static const struct {
    const char *name;
    const char *label;
    const char *colour;
    int exit_status;
} results[] = {
    [RESULT_OK] = {"ok", "OK", "\033[32m", EX_OK},
    [RESULT_UNCHECKED] = {"unchecked", "UNCHECKED", "\033[33m", CTL_EXIT_WARN},
    [RESULT_WARN] = {"warn", "WARN", "\033[33m", CTL_EXIT_WARN},
    [RESULT_CRITICAL] = {"critical", "CRITICAL", "\033[31m", CTL_EXIT_CRITICAL},
};

static void print_result(const struct ctl *ctl, enum result result, const char *check,
                         const char *text)
{
    char clean[FINDING_MAX];

    (void)fprintf(ctl->out, "%s%-9s%s  %-13s  %s\n", ctl->colour ? results[result].colour : "",
                  results[result].label, ctl->colour ? "\033[0m" : "", check,
                  text_clean(clean, sizeof(clean), text));
}

void doctor_add(struct doctor *doctor, const char *check, enum result result, const char *remedy,
                const char *format, ...)
{
    const struct ctl *ctl = doctor->ctl;
    char text[FINDING_MAX];
    va_list arguments;

    va_start(arguments, format);
    (void)vsnprintf(text, sizeof(text), format, arguments);
    va_end(arguments);
    doctor->worst = result > doctor->worst ? result : doctor->worst;
    json_t *finding =
        json_pack("{s:s, s:s, s:o, s:o}", "check", check, "result", results[result].name, "text",
                  text_json(text), "remedy", remedy ? text_json(remedy) : json_null());
    doctor->out_of_memory |= json_array_append_new(doctor->findings, finding) != 0;
    if (!ctl->json && !ctl->quiet) {
        print_result(ctl, result, check, text);
        if (remedy) {
            (void)fprintf(ctl->out, "%26stry: %s\n", "", text_clean(text, sizeof(text), remedy));
        }
    }
}

void doctor_add_unasked(struct doctor *doctor, const char *check)
{
    doctor_add(doctor, check, RESULT_UNCHECKED,
               doctor->denied ? DOCTOR_SUDO : "fix the daemon finding first", "needs %s",
               doctor->denied ? "permission to ask the daemon" : "the running daemon");
}

/* Fails only for a bad command line; any other failure is a finding. */
static int ask_all(struct doctor *doctor, struct ask asks[QUESTIONS], struct error *error)
{
    static const Seqsync__Admin__Question questions[QUESTIONS] = {
        SEQSYNC__ADMIN__QUESTION__QUESTION_STATUS, SEQSYNC__ADMIN__QUESTION__QUESTION_NODES,
        SEQSYNC__ADMIN__QUESTION__QUESTION_HOST};
    struct error why = {0};
    char uptime[32];

    for (size_t i = 0; i < QUESTIONS && why.exit_status == EX_OK; i++) {
        (void)ask_daemon(&asks[i], doctor->ctl, questions[i], NULL, &why);
    }
    const bool complete =
        why.exit_status == EX_OK && asks[0].answer->status && asks[2].answer->host;
    if (why.exit_status == EX_OK && !complete) {
        error_set(&why, EX_PROTOCOL, "PROTOCOL", "the daemon's answer is incomplete");
    }
    if (why.exit_status == EX_USAGE) {
        *error = why;
        return EX_USAGE;
    }
    if (!complete) {
        doctor->denied = why.exit_status == EX_NOPERM;
        doctor_add(doctor, "daemon", doctor->denied ? RESULT_UNCHECKED : RESULT_CRITICAL,
                   why.hint[0] ? why.hint : "journalctl -u seqsyncd", "%s%s%s", why.message,
                   why.cause[0] ? ": " : "", why.cause);
        return EX_OK;
    }
    doctor->status = asks[0].answer->status;
    doctor->nodes = asks[1].answer;
    doctor->host = asks[2].answer->host;
    doctor_add(doctor, "daemon", RESULT_OK, NULL, "%s, up %s", doctor->status->node,
               text_duration(uptime, sizeof(uptime), doctor->status->uptime_ns));
    return EX_OK;
}

int doctor_run(struct ctl *ctl, struct error *error)
{
    struct ask asks[QUESTIONS] = {ASK_NULL};
    struct doctor doctor = {.ctl = ctl, .findings = json_array()};
    int status = show_check_format(ctl, "doctor", error);

    status = status ? status : ask_all(&doctor, asks, error);
    if (status == EX_OK) {
        check_config_and_keys(&doctor);
        check_versions(&doctor);
        check_blas(&doctor);
        check_daemon(&doctor);
    }
    if (status == EX_OK && ctl->json) {
        json_t *root = doctor.out_of_memory
                           ? NULL
                           : json_pack("{s:s, s:s, s:O}", "schema", "seqctl.doctor/1", "result",
                                       results[doctor.worst].name, "findings", doctor.findings);
        status = show_json(ctl, root, error);
    }
    for (size_t i = 0; i < QUESTIONS; i++) {
        ask_deinit(&asks[i]);
    }
    json_decref(doctor.findings);
    return status ? status : results[doctor.worst].exit_status;
}
