/* What only the daemon's own process can tell `seqctl doctor`. */
#include "daemon/driver/driver_private.h"
#include "daemon/host/memory.h"

#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

/* The absolute path of the file that, with its drop-ins, set any key; "" if none did. */
static void find_config_file(const struct config *config, char ret[PATH_MAX])
{
    char file[CONFIG_TEXT_MAX] = "";

    for (size_t i = 0; i < CONFIG_KEYS_MAX && file[0] == '\0'; i++) {
        const struct config_origin *origin = &config->origins[i];
        const char *slash = strrchr(origin->file, '/');
        if (origin->source == CONFIG_FILE) {
            (void)snprintf(file, sizeof(file), "%s", origin->file);
        } else if (origin->source == CONFIG_DROP_IN && slash != NULL) { /* FILE.d/NAME.conf */
            (void)snprintf(file, sizeof(file), "%.*s", (int)(slash - origin->file) - 2,
                           origin->file);
        }
    }
    if (file[0] == '/' || realpath(file, ret) == NULL) {
        (void)snprintf(ret, PATH_MAX, "%s", file);
    }
}

Seqsync__Admin__Host *driver_host(const struct driver *driver)
{
    static Seqsync__Admin__Host host;
    static char config_file[PATH_MAX];
    static char digests[CONFIG_KEYS_MAX * 64];
    struct stat status;

    seqsync__admin__host__init(&host);
    find_config_file(driver->config, config_file);
    host.config_file =
        (ProtobufCBinaryData){.len = strlen(config_file), .data = (uint8_t *)config_file};
    FILE *out = fmemopen(digests, sizeof(digests), "w");
    if (out != NULL) {
        config_write_digests(driver->config, out);
        (void)fclose(out);
    }
    host.config_digests = (ProtobufCBinaryData){.len = strlen(digests), .data = (uint8_t *)digests};
    host.memory_limit_bytes = memory_limit_bytes(&memory_tree_of_machine);
    host.memory_available_bytes = memory_room_bytes(&memory_tree_of_machine);
    host.pid_namespace = stat("/proc/self/ns/pid", &status) == 0 ? status.st_ino : 0;
    return &host;
}
