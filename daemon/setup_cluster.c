/*
 * Creates and installs node files. A node file is a configuration file whose last line is
 * "secret-key = KEY", so a truncated copy has no key and is refused.
 */
#include "daemon/host/config_file.h"
#include "daemon/host/config_parse.h"
#include "daemon/host/config_value.h"
#include "daemon/net/zmq/curve.h"
#include "daemon/setup.h"

#include <errno.h>
#include <fcntl.h>
#include <libgen.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sysexits.h>
#include <unistd.h>

#define PORT_DEFAULT 7400
#define WHY_MAX 1280
#define SAME_OWNER ((uid_t)-1)
#define SAME_GROUP ((gid_t)-1)

static int cannot_write(const char *path, int code)
{
    setup_print(stderr, "error: cannot write %s: %s", path, strerror(code));
    if (code == EACCES && geteuid() != 0) {
        setup_print(stderr, "  try: run the command as root, or choose another directory");
    }
    return EX_CANTCREAT;
}

/* Replaces @path atomically with @text. */
static int write_file(const char *path, const char *text, mode_t mode, uid_t uid, gid_t gid)
{
    char temporary[PATH_MAX + 8];
    const size_t size = strlen(text);

    (void)snprintf(temporary, sizeof(temporary), "%s.XXXXXX", path);
    const int fd = mkostemp(temporary, O_CLOEXEC);
    if (fd < 0) {
        return cannot_write(path, errno);
    }
    errno = ENOSPC; /* for a short write */
    const bool done = write(fd, text, size) == (ssize_t)size && fchmod(fd, mode) == 0 &&
                      fchown(fd, uid, gid) == 0 && fsync(fd) == 0 && rename(temporary, path) == 0;
    const int code = errno;
    close(fd);
    if (!done) {
        unlink(temporary);
    }
    return done ? EX_OK : cannot_write(path, code);
}

/* Like mkdir -p; @mode is that of the last directory. */
static int make_directory(const char *path, mode_t mode)
{
    char part[PATH_MAX];
    const mode_t mask = umask(0);

    (void)snprintf(part, sizeof(part), "%s", path);
    for (size_t i = 1; i < strlen(part); i++) {
        if (part[i] == '/' && part[i + 1] != '\0') {
            part[i] = '\0';
            (void)mkdir(part, 0755);
            part[i] = '/';
        }
    }
    const int code = mkdir(path, mode) == 0 ? 0 : errno;
    umask(mask);
    return code == 0 || code == EEXIST ? EX_OK : cannot_write(path, code);
}

static void set_key(struct config *config, const char *section, const char *name, const char *value,
                    const char *place, struct config_problems *problems)
{
    struct config_origin origin = {.source = CONFIG_BUILT_IN};

    (void)snprintf(origin.file, sizeof(origin.file), "%s", place);
    config_set(config, config_key_find(section, name), value, &origin, problems);
}

static void start_config(struct config *config)
{
    struct config_host host;

    config_host_of_machine(&host);
    config_init(config, &host);
}

/* ---- --init-cluster ---- */

static void add_member(struct config *config, const char *node, struct config_problems *problems)
{
    const int name_length = (int)strcspn(node, "=");
    const char *host = node[name_length] == '=' ? node + name_length + 1 : node;
    char endpoint[CONFIG_TEXT_MAX];
    char member[CONFIG_VALUE_MAX];

    if (name_length == 0 || strpbrk(node, " \t\r\n,") != NULL ||
        !config_value_listen(host, PORT_DEFAULT, endpoint)) {
        config_complain(problems, "%s: a node is NAME, NAME=HOST or NAME=HOST:PORT", node);
        return;
    }
    (void)snprintf(member, sizeof(member), "%.*s %s", name_length, node, endpoint);
    set_key(config, "peers", "member", member, "--init-cluster", problems);
}

static void check_flags(const struct config *config, struct config_problems *problems)
{
    static const char *const generated[][2] = {
        {"node", "name"}, {"peers", "member"}, {"security", "secret-key-file"}};

    for (size_t i = 0; i < sizeof(generated) / sizeof(generated[0]); i++) {
        const struct config_origin *origin =
            &config->origins[config_key_find(generated[i][0], generated[i][1])];
        if (origin->source == CONFIG_FLAG) {
            config_complain(problems, "%s: --init-cluster sets this key itself", origin->file);
        }
    }
}

static const char *node_path(const char *directory, const struct config_member *member,
                             char ret[PATH_MAX])
{
    (void)snprintf(ret, PATH_MAX, "%s/%s.node", directory, member->name);
    return ret;
}

/* Takes the key of an existing node file, or generates one. */
static int find_key(const char *path, struct config_member *member, char secret[CURVE_KEY_BYTES],
                    uint32_t *kept)
{
    char why[WHY_MAX] = "the secret key is unusable";
    int r = curve_read_secret(path, /* private_only= */ false, secret, why, sizeof(why));

    if (r == 0) {
        (*kept)++;
        r = zmq_curve_public(member->public_key, secret);
    } else if (r == -ENOENT) {
        (void)snprintf(why, sizeof(why), "this libzmq cannot generate CURVE keys");
        r = zmq_curve_keypair(member->public_key, secret);
    }
    if (r != 0) {
        setup_print(stderr, "error: %s", why);
    }
    return r != 0 ? EX_CANTCREAT : EX_OK;
}

static int write_node_file(const char *path, const struct config *config, const char *name,
                           const char *secret)
{
    char *text = NULL;
    size_t size = 0;
    FILE *out = open_memstream(&text, &size);

    if (out == NULL) {
        return cannot_write(path, errno);
    }
    fprintf(out,
            "# Generated by seqsyncd --init-cluster. Put local settings in another file.\n"
            "[node]\nname = %s\n",
            name);
    for (size_t i = 0; i < config_key_count; i++) {
        const struct config_key *key = &config_keys[i];
        char value[CONFIG_VALUE_MAX];

        if (key->kind != CONFIG_KIND_MEMBER && config->origins[i].source != CONFIG_FLAG) {
            continue;
        }
        fprintf(out, "\n[%s]\n", key->section);
        for (uint32_t entry = 0; entry < config_key_entries(config, key); entry++) {
            config_key_format(config, key, entry, value);
            config_write(key, value, out);
        }
    }
    fprintf(out, "\n[security]\nsecret-key = %s\n", secret);
    const int status = fclose(out) == 0 ? write_file(path, text, 0600, SAME_OWNER, SAME_GROUP)
                                        : cannot_write(path, ENOMEM);
    free(text);
    return status;
}

int setup_init_cluster(const struct setup_options *options, const char *directory,
                       char *const *nodes, struct config *config)
{
    static char secrets[SEQSYNC_NODES_MAX][CURVE_KEY_BYTES];
    struct config_problems problems = {0};
    char path[PATH_MAX];
    uint32_t kept = 0;

    start_config(config);
    for (; *nodes != NULL; nodes++) {
        add_member(config, *nodes, &problems);
    }
    for (uint32_t i = 0; i < options->flag_count; i++) {
        config_load_flag(config, options->flags[i], &problems);
    }
    check_flags(config, &problems);
    if (problems.count == 0) {
        memcpy(config->node_name, config->members[0].name, sizeof(config->node_name));
        config_finish_peers(config, &problems);
    }
    if (problems.count > 0) {
        return setup_print_problems(&problems);
    }
    int status = make_directory(directory, 0700);
    for (uint32_t i = 0; i < config->member_count && status == EX_OK; i++) {
        struct config_member *member = &config->members[i];
        status = find_key(node_path(directory, member, path), member, secrets[i], &kept);
    }
    for (uint32_t i = 0; i < config->member_count && status == EX_OK; i++) {
        const struct config_member *member = &config->members[i];
        status =
            write_node_file(node_path(directory, member, path), config, member->name, secrets[i]);
    }
    if (status == EX_OK) {
        setup_print(stdout, "wrote %u node file%s to %s (%u with a new key); keep them secret",
                    config->member_count, config->member_count == 1 ? "" : "s", directory,
                    config->member_count - kept);
        setup_print(stdout, "on each node, as root:");
        setup_print(stdout, "  seqsyncd --install-node NAME.node && systemctl restart seqsyncd");
    }
    return status;
}

/* ---- --install-node ---- */

struct install {
    char secret[CURVE_KEY_BYTES];
    char public_key[CURVE_KEY_BYTES];
    char keys[PATH_MAX + 8];
    char key_file[PATH_MAX + 32];
    char *drop_in; /* the node file, with the path of the key file in place of the key */
};

static int read_node_file(const char *path, struct text_file *file)
{
    const int r =
        strcmp(path, "-") == 0
            ? text_file_load_stream(file, stdin, CONFIG_FILE_BYTES_MAX, 2 * CONFIG_VALUE_MAX)
            : text_file_load(file, path, CONFIG_FILE_BYTES_MAX, 2 * CONFIG_VALUE_MAX);

    if (r < 0) {
        setup_print(stderr, "error: cannot read %s: %s", path, file->error);
    }
    return r < 0 ? EX_NOINPUT : EX_OK;
}

/* Fills in the paths of the key, which are next to the configuration file. */
static int find_paths(const char *config_file, struct install *install)
{
    char copy[PATH_MAX];
    char real[PATH_MAX];

    (void)snprintf(copy, sizeof(copy), "%s", config_file);
    const char *directory = dirname(copy);
    const int status = make_directory(directory, 0755);
    if (status != EX_OK) {
        return status;
    }
    if (realpath(directory, real) == NULL) {
        return cannot_write(directory, errno);
    }
    (void)snprintf(install->keys, sizeof(install->keys), "%s/keys", real);
    (void)snprintf(install->key_file, sizeof(install->key_file), "%s/node.key", install->keys);
    return EX_OK;
}

/* Makes the drop-in from @text, and checks that it belongs to the key. */
static int split_node_file(const char *path, const char *text, struct install *install,
                           struct config *config)
{
    struct config_problems problems = {0};
    const char *line = curve_find_secret(text, install->secret);

    if (line == NULL || line == text ||
        zmq_curve_public(install->public_key, install->secret) != 0) {
        setup_print(stderr, "error: %s is not a complete node file", path);
        setup_print(stderr, "  try: copy NAME.node again from the folder of --init-cluster");
        return EX_CONFIG;
    }
    if (asprintf(&install->drop_in, "%.*ssecret-key-file = \"%s\"%s", (int)(line - text), text,
                 install->key_file, line + strcspn(line, "\n")) < 0) {
        install->drop_in = NULL;
        return cannot_write(install->key_file, ENOMEM);
    }
    start_config(config);
    config_parse(config, install->drop_in, strlen(install->drop_in), path, CONFIG_FILE, &problems);
    if (problems.count == 0) {
        config_finish_peers(config, &problems);
    }
    if (problems.count == 0 &&
        strcmp(config->members[config->node].public_key, install->public_key) != 0) {
        config_complain(&problems, "%s: the secret key is not that of %s: use the file %s.node",
                        path, config->node_name, config->node_name);
    }
    return problems.count > 0 ? setup_print_problems(&problems) : EX_OK;
}

static int install_key(const struct setup_options *options, const struct install *install)
{
    char text[CURVE_KEY_BYTES + 1];
    char why[WHY_MAX];
    uid_t uid = SAME_OWNER;
    gid_t gid = SAME_GROUP;

    const int r =
        curve_read_secret(install->key_file, /* private_only= */ false, text, why, sizeof(why));
    if (r == -EACCES) {
        return cannot_write(install->key_file, EACCES);
    }
    if (r != -ENOENT && !options->force && (r < 0 || strcmp(text, install->secret) != 0)) {
        setup_print(stderr, "error: %s exists and does not hold this key; nothing was changed",
                    install->key_file);
        setup_print(stderr,
                    "  try: check that the file is for this node; --force replaces the key");
        return EX_CANTCREAT;
    }
    if (geteuid() == 0 && !setup_find_user(options, &uid, &gid)) {
        setup_print(stderr,
                    "warning: there is no user seqsync, so the key belongs to root; for the "
                    "service, run systemd-sysusers and repeat this command");
    }
    const bool is_new = access(install->keys, F_OK) != 0;
    const int status = make_directory(install->keys, 0700);
    if (status != EX_OK) {
        return status;
    }
    if (is_new && lchown(install->keys, uid, gid) != 0) {
        return cannot_write(install->keys, errno);
    }
    (void)snprintf(text, sizeof(text), "%s\n", install->secret);
    return write_file(install->key_file, text, 0600, uid, gid);
}

static int install_drop_in(const char *config_file, const struct install *install)
{
    char path[PATH_MAX];

    (void)snprintf(path, sizeof(path), "%s.d", config_file);
    int status = make_directory(path, 0755);
    (void)snprintf(path, sizeof(path), "%s.d/50-cluster.conf", config_file);
    if (status == EX_OK) {
        status = write_file(path, install->drop_in, 0644, SAME_OWNER, SAME_GROUP);
    }
    if (status == EX_OK && access(config_file, F_OK) != 0) {
        status = write_file(config_file, "# See seqsync.conf(5).\n", 0644, SAME_OWNER, SAME_GROUP);
    }
    if (status == EX_OK) {
        setup_print(stdout, "installed %s and %s", install->key_file, path);
        (void)fflush(stdout);
    }
    return status;
}

int setup_install_node(const struct setup_options *options, const char *path, struct config *config)
{
    const char *config_file = options->config != NULL ? options->config : config_file_default;
    struct install install = {0};
    struct text_file file;

    int status = read_node_file(path, &file);
    status = status != EX_OK ? status : find_paths(config_file, &install);
    status = status != EX_OK ? status : split_node_file(path, file.bytes, &install, config);
    status = status != EX_OK ? status : install_key(options, &install);
    status = status != EX_OK ? status : install_drop_in(config_file, &install);
    free(install.drop_in);
    free(file.bytes);
    return status != EX_OK ? status : setup_check_config(options, config);
}
