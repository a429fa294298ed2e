#include "daemon/host/memory.h"

#include <inttypes.h>
#include <stdbool.h>
#include <stdio.h>
#include <string.h>

#define GROUP_MAX 1024 /* bytes of a control group's path; a longer one is not followed */
#define FILE_MAX (GROUP_MAX + 512)

const struct memory_tree memory_tree_of_machine = {.proc = "/proc", .cgroup = "/sys/fs/cgroup"};

/* The two kinds of control groups, which call the same things by different names. */
struct kind {
    const char *mount; /* below the tree */
    const char *limit;
    const char *used;
    const char *reclaimable[2]; /* lines of memory.stat: page cache, without shared memory */
};

static const struct kind unified = {
    "", "memory.max", "memory.current", {"inactive_file", "active_file"}};
static const struct kind legacy = {"/memory",
                                   "memory.limit_in_bytes",
                                   "memory.usage_in_bytes",
                                   {"total_inactive_file", "total_active_file"}};

static uint64_t min_u64(uint64_t a, uint64_t b)
{
    return a < b ? a : b;
}

/* The number of a line "NAME NUMBER", or, with "" for a name, of a file that holds only that. */
static bool file_number(const char *path, const char *name, uint64_t *ret)
{
    char line[256];
    const size_t length = strlen(name);
    bool found = false;
    FILE *file = fopen(path, "re");

    if (file == NULL) {
        return false;
    }
    while (!found && fgets(line, sizeof(line), file) != NULL) {
        found = strncmp(line, name, length) == 0 && sscanf(line + length, " %" SCNu64, ret) == 1;
    }
    fclose(file);
    return found;
}

static bool group_number(const struct memory_tree *tree, const struct kind *kind, const char *group,
                         const char *what, const char *name, uint64_t *ret)
{
    char path[FILE_MAX];
    const int length =
        snprintf(path, sizeof(path), "%s%s%s/%s", tree->cgroup, kind->mount, group, what);

    return length > 0 && (size_t)length < sizeof(path) && file_number(path, name, ret);
}

/* Of one group: its limit, and what is left of it. "max" is no number: no limit. */
static void group_bounds(const struct memory_tree *tree, const struct kind *kind, const char *group,
                         uint64_t *limit, uint64_t *room)
{
    uint64_t max, used = 0;

    if (!group_number(tree, kind, group, kind->limit, "", &max)) {
        return;
    }
    *limit = min_u64(*limit, max);
    if (!group_number(tree, kind, group, kind->used, "", &used)) {
        return;
    }
    for (size_t i = 0; i < sizeof(kind->reclaimable) / sizeof(kind->reclaimable[0]); i++) {
        uint64_t reclaimable = 0;
        (void)group_number(tree, kind, group, "memory.stat", kind->reclaimable[i], &reclaimable);
        used -= min_u64(used, reclaimable);
    }
    *room = min_u64(*room, max - min_u64(max, used));
}

/* A group and all above it. */
static void path_bounds(const struct memory_tree *tree, const struct kind *kind, char *group,
                        uint64_t *limit, uint64_t *room)
{
    for (;;) {
        char *slash = strrchr(group, '/');
        group_bounds(tree, kind, group, limit, room);
        if (slash == NULL) {
            return;
        }
        *slash = '\0';
    }
}

/* Lines of /proc/self/cgroup: "0::PATH" (unified), "NUMBER:CONTROLLERS:PATH" (legacy). */
static void line_bounds(const struct memory_tree *tree, char *line, uint64_t *limit, uint64_t *room)
{
    line[strcspn(line, "\n")] = '\0';
    char *controllers = strchr(line, ':');
    char *path = controllers != NULL ? strchr(controllers + 1, ':') : NULL;

    if (path == NULL) {
        return;
    }
    *path++ = '\0';
    controllers++;
    const bool of_memory = strcmp(controllers, "memory") == 0;
    if (strcmp(path, "/") == 0) {
        path[0] = '\0';
    }
    if (*controllers == '\0') {
        path_bounds(tree, &unified, path, limit, room);
    } else if (of_memory) {
        path_bounds(tree, &legacy, path, limit, room);
    }
}

static void bounds(const struct memory_tree *tree, uint64_t *limit, uint64_t *room)
{
    char line[GROUP_MAX + 64];
    char path[FILE_MAX];
    uint64_t kib;

    *limit = *room = UINT64_MAX;
    snprintf(path, sizeof(path), "%s/meminfo", tree->proc);
    if (file_number(path, "MemTotal:", &kib)) {
        *limit = kib * 1024;
    }
    if (file_number(path, "MemAvailable:", &kib)) {
        *room = kib * 1024;
    }
    snprintf(path, sizeof(path), "%s/self/cgroup", tree->proc);
    FILE *file = fopen(path, "re");
    if (file == NULL) {
        return;
    }
    while (fgets(line, sizeof(line), file) != NULL) {
        line_bounds(tree, line, limit, room);
    }
    fclose(file);
}

uint64_t memory_limit_bytes(const struct memory_tree *tree)
{
    uint64_t limit, room;

    bounds(tree, &limit, &room);
    return limit;
}

uint64_t memory_room_bytes(const struct memory_tree *tree)
{
    uint64_t limit, room;

    bounds(tree, &limit, &room);
    return room;
}
