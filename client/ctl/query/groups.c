#include "client/ctl/query/groups.h"

#include "client/ctl/query/jobs.h"

#include <ctype.h>
#include <stdlib.h>
#include <string.h>

#define INDEX_DIGITS_MAX 4

/* The length of the first @length characters of @name without a final @prefix and number. */
static size_t without(const char *name, size_t length, const char *prefix)
{
    const size_t size = strlen(prefix);
    size_t end = length;

    while (end > 0 && isdigit((unsigned char)name[end - 1])) {
        end--;
    }
    const bool found = end < length && end >= size && strncmp(name + end - size, prefix, size) == 0;
    return found ? end - size : length;
}

static size_t stem_length(const char *name)
{
    const size_t length = strlen(name);
    const size_t unnumbered = without(name, length, ".");

    return unnumbered == length ? length : without(name, unnumbered, ".group");
}

int groups_index(const char *name)
{
    const size_t stem = stem_length(name);

    if (strncmp(name + stem, ".group", strlen(".group")) != 0) {
        return -1;
    }
    const char *digits = name + stem + strlen(".group");
    return strcspn(digits, ".") <= INDEX_DIGITS_MAX ? (int)strtol(digits, NULL, 10) : -1;
}

static bool same_stem(const char *a, const char *b)
{
    const size_t length = stem_length(a);

    return length == stem_length(b) && strncmp(a, b, length) == 0;
}

bool groups_belongs(const Seqsync__Admin__Job *job, const char *name)
{
    return job_is_live(job) && groups_index(job->name) >= 0 && groups_index(name) < 0 &&
           same_stem(job->name, name);
}

void groups_sort(Seqsync__Admin__Job **jobs, size_t count)
{
    for (size_t from = 1; from < count; from++) {
        Seqsync__Admin__Job *job = jobs[from];
        const int index = groups_index(job->name);
        size_t to = from;

        for (size_t i = 0; i < from && job_is_live(job); i++) {
            const int other = groups_index(jobs[i]->name);
            if (!job_is_live(jobs[i]) || (index < 0 && other < 0) ||
                !same_stem(job->name, jobs[i]->name)) {
                continue;
            }
            to = other > index ? i : i + 1;
            if (other > index) {
                break;
            }
        }
        for (size_t i = from; i > to; i--) {
            jobs[i] = jobs[i - 1];
        }
        jobs[to] = job;
    }
}
