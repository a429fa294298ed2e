/* Loads the configuration, and checks it with the sources and permissions of the service. */
#include "daemon/driver/driver.h"
#include "daemon/host/config_file.h"
#include "daemon/host/config_key.h"
#include "daemon/setup.h"

#include <errno.h>
#include <fcntl.h>
#include <grp.h>
#include <limits.h>
#include <openssl/pem.h>
#include <pwd.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sysexits.h>
#include <unistd.h>

#define SERVICE_USER "seqsync"
#define SYSTEM_FILE "/etc/seqsync/seqsync.conf"
#define AS_ROOT "run this command as root"
#define MESSAGE_MAX 1280
#define EXPIRY_WARNING_S (30L * 24 * 3600)

void setup_print(FILE *out, const char *format, ...)
{
    char raw[MESSAGE_MAX];
    char text[4 * MESSAGE_MAX];
    va_list arguments;

    va_start(arguments, format);
    (void)vsnprintf(raw, sizeof(raw), format, arguments);
    va_end(arguments);
    fprintf(out, "%s\n", text_escape(text, sizeof(text), raw));
}

int setup_print_problems(const struct config_problems *problems)
{
    fprintf(stderr, "error: the configuration has %u problem%s\n%s  try: seqsync.conf(5)\n",
            problems->count, problems->count == 1 ? "" : "s", problems->text);
    return EX_CONFIG;
}

static const char *user_name(const struct setup_options *options)
{
    return options->user != NULL ? options->user : SERVICE_USER;
}

bool setup_find_user(const struct setup_options *options, uid_t *ret_uid, gid_t *ret_gid)
{
    const struct passwd *entry = getpwnam(user_name(options));

    if (entry != NULL) {
        *ret_uid = entry->pw_uid;
        *ret_gid = entry->pw_gid;
    }
    return entry != NULL;
}

static bool is_same_file(const char *a, const char *b)
{
    struct stat one;
    struct stat two;

    return strcmp(a, b) == 0 || (stat(a, &one) == 0 && stat(b, &two) == 0 &&
                                 one.st_dev == two.st_dev && one.st_ino == two.st_ino);
}

static bool is_service_file(const struct setup_options *options)
{
    return options->config == NULL || is_same_file(options->config, config_file_default);
}

static int load(const struct setup_options *options, const struct text_file *environment_file,
                struct config *config, struct config_problems *problems)
{
    struct config_host host;

    config_host_of_machine(&host);
    if (is_service_file(options) && access(SYSTEM_FILE, F_OK) == 0 &&
        !is_same_file(SYSTEM_FILE, config_file_default)) {
        setup_print(stderr,
                    "warning: " SYSTEM_FILE " is ignored; this seqsyncd reads %s, so move the "
                    "settings there",
                    config_file_default);
    }
    const struct config_request request = {.file = options->config,
                                           .flags = options->flags,
                                           .flag_count = options->flag_count,
                                           .host = &host,
                                           .environment_file = environment_file};
    const int r = config_load(&request, config, problems);
    char *rest = NULL;
    for (const char *line = strtok_r(problems->warnings, "\n", &rest); line != NULL;
         line = strtok_r(NULL, "\n", &rest)) {
        setup_print(stderr, "warning: %s", line);
    }
    return r < 0 ? setup_print_problems(problems) : EX_OK;
}

int setup_load_config(const struct setup_options *options, struct config *config)
{
    struct config_problems problems;
    const int status = load(options, NULL, config, &problems);

    /* A network's user database may come up late at boot. */
    return status != EX_OK && problems.absent == problems.count ? EX_TEMPFAIL : status;
}

/* Changes the effective user and groups. The real user stays root. */
static bool act_as(const char *name, uid_t uid, gid_t gid)
{
    if (initgroups(name, gid) != 0 || setegid(gid) != 0 || seteuid(uid) != 0) {
        setup_print(stderr, "warning: cannot check what user %s can read: %s", name,
                    strerror(errno));
        return false;
    }
    return true;
}

/* Reads the unit's EnvironmentFile. systemd does so as root, and skips a missing file. */
static bool read_environment_file(const struct setup_options *options, struct config_file *file)
{
    file->text.bytes = NULL;
    const int r = is_service_file(options)
                      ? config_file_read(file, CONFIG_ENVIRONMENT_FILE, /* secret= */ false)
                      : -ENOENT;
    if (r < 0 && r != -ENOENT) {
        setup_print(stderr, "error: cannot read " CONFIG_ENVIRONMENT_FILE ": %s",
                    r == -EACCES ? "Permission denied; try: " AS_ROOT : file->why);
    }
    return r == 0 || r == -ENOENT;
}

static int load_as_service(const struct setup_options *options, struct config_file *environment,
                           struct config *config)
{
    struct config_problems problems;
    const int status = load(options, environment->text.bytes != NULL ? &environment->text : NULL,
                            config, &problems);

    free(environment->text.bytes);
    return status;
}

void setup_load_quietly(const struct setup_options *options, struct config *config)
{
    struct config_file environment;
    struct config_problems problems;
    struct config_host host;

    config_host_of_machine(&host);
    (void)read_environment_file(options, &environment);
    const struct config_request request = {
        .file = options->config,
        .host = &host,
        .environment_file = environment.text.bytes != NULL ? &environment.text : NULL};
    (void)config_load(&request, config, &problems);
    free(environment.text.bytes);
}

int setup_dump_config(const struct setup_options *options, struct config *config,
                      void (*dump)(const struct config *, FILE *))
{
    struct config_file environment;
    char *text = NULL;
    size_t size = 0;

    if (!read_environment_file(options, &environment)) {
        return EX_CONFIG;
    }
    const int status = load_as_service(options, &environment, config);
    if (status != EX_OK) {
        return status;
    }
    FILE *out = open_memstream(&text, &size);
    if (out != NULL) {
        dump(config, out);
    }
    if (out == NULL || fclose(out) != 0) {
        setup_print(stderr, "error: out of memory");
        return EX_OSERR;
    }
    for (char *rest = text, *line = strsep(&rest, "\n"); rest != NULL; line = strsep(&rest, "\n")) {
        setup_print(stdout, "%s", line);
    }
    free(text);
    return EX_OK;
}

/* Whether ProtectHome= or PrivateTmp= of the unit hides @path. */
static bool is_hidden(const char *path)
{
    static const char *const trees[] = {"/home/", "/root/", "/run/user/", "/tmp/", "/var/tmp/"};
    char real[PATH_MAX];

    if (realpath(path, real) == NULL) {
        return false;
    }
    for (size_t i = 0; i < sizeof(trees) / sizeof(trees[0]); i++) {
        if (strncmp(real, trees[i], strlen(trees[i])) == 0) {
            return true;
        }
    }
    return false;
}

struct check {
    const struct config *config;
    const char *user;
    bool service; /* of the installed service, not of a file that may be meant for elsewhere */
    bool failed;
    bool incomplete;                        /* the caller may not read what the service reads */
    char expiry[2 * CONFIG_TEXT_MAX + 128]; /* of the certificates, for the summary */
};

static void fail(struct check *check, const char *why)
{
    if (!check->failed) {
        setup_print(stderr, "error: the daemon could not start with this configuration");
    }
    const char *remedy = strstr(why, "; try: ");
    setup_print(stderr, "  %.*s", remedy != NULL ? (int)(remedy - why) : MESSAGE_MAX, why);
    if (remedy != NULL) {
        setup_print(stderr, " %s", remedy + 1);
    }
    check->failed = true;
}

static void check_visible(struct check *check, const char *path)
{
    char why[MESSAGE_MAX];

    /* The unit cannot run an installation below one of these folders in the first place. */
    if (is_hidden(path) && !is_hidden(config_file_default)) {
        (void)snprintf(why, sizeof(why),
                       "the service cannot see %s, because the unit hides home and temporary "
                       "directories; try: move it next to %s",
                       path, config_file_default);
        fail(check, why);
    }
}

static void check_sources(struct check *check)
{
    const char *previous = "";

    for (size_t i = 0; i < config_key_count; i++) {
        const struct config_origin *origin = &check->config->origins[i];

        if (origin->source == CONFIG_ENVIRONMENT && getenv(origin->file) != NULL) {
            setup_print(stderr,
                        "warning: %s comes from this shell, which the service does not see; set "
                        "it in " CONFIG_ENVIRONMENT_FILE,
                        origin->file);
        } else if (origin->source == CONFIG_DROP_IN && strcmp(origin->file, previous) != 0) {
            previous = origin->file;
            check_visible(check, origin->file);
        }
    }
    if (check->config->member_count > 1) {
        check_visible(check, check->config->secret_key_file);
    }
    if (check->config->etcd_url_count > 0) {
        check_visible(check, check->config->etcd_ca_file);
        check_visible(check, check->config->etcd_cert_file);
        check_visible(check, check->config->etcd_key_file);
    }
}

/* Only a warning, since a drop-in of the unit may add the group. */
static void check_group(const struct check *check, const char *name, bool used, gid_t group)
{
    if (used && geteuid() != 0 && getegid() != group && !group_member(group)) {
        setup_print(stderr,
                    "warning: user %s must be in group %s to give it a socket; try: usermod -aG "
                    "%s %s",
                    check->user, name, name, check->user);
    }
}

/* A file with several certificates, as during a change of authority, is judged by its first. */
static void check_expiry(struct check *check, const char *path)
{
    FILE *file = path[0] != '\0' ? fopen(path, "re") : NULL;
    X509 *certificate = file != NULL ? PEM_read_X509(file, NULL, NULL, NULL) : NULL;
    const size_t used = strlen(check->expiry);
    struct tm end;
    char date[32];

    if (certificate != NULL && ASN1_TIME_to_tm(X509_get0_notAfter(certificate), &end) == 1 &&
        strftime(date, sizeof(date), "%F", &end) > 0) {
        const time_t left = timegm(&end) - time(NULL);
        if (left < EXPIRY_WARNING_S) {
            setup_print(stderr,
                        "warning: the certificate %s %s on %s; try: renew it, then systemctl "
                        "restart seqsyncd",
                        path, left < 0 ? "expired" : "expires", date);
        } else {
            (void)snprintf(check->expiry + used, sizeof(check->expiry) - used, "; %s expires on %s",
                           path, date);
        }
    }
    X509_free(certificate);
    if (file != NULL) {
        (void)fclose(file);
    }
}

static void check_daemon(struct check *check, bool as_user)
{
    const struct config *config = check->config;
    struct endpoint_list listen;
    char why[MESSAGE_MAX];

    int r = driver_check_keys(config, why, sizeof(why));
    r = r < 0 ? r : driver_check_etcd(config, why, sizeof(why));
    if (r == -EACCES && check->service && !as_user) {
        setup_print(stderr, "error: cannot check the secret key: %s", strerror(EACCES));
        setup_print(stderr, "  try: " AS_ROOT);
        check->incomplete = true;
    } else if (r < 0) {
        fail(check, why);
    }
    r = driver_check_endpoints(config, &listen, why, sizeof(why));
    if (r == DRIVER_FOREIGN_ADDRESS && !check->service) {
        setup_print(stderr, "warning: %s", why);
    } else if (r != 0) {
        fail(check, why);
    }
    if (config->etcd_url_count > 0) {
        check_expiry(check, config->etcd_cert_file);
        check_expiry(check, config->etcd_ca_file);
    }
    if (check->service) {
        check_sources(check);
    }
    if (as_user) {
        check_group(check, config->worker_group_name, config->has_worker_group,
                    config->worker_group);
        check_group(check, config->admin_group_name, config->has_admin_group, config->admin_group);
    }
}

static void print_summary(const struct setup_options *options, const struct check *check)
{
    const struct config *config = check->config;
    const char *file = options->config != NULL ? options->config : config_file_default;

    if (access(file, F_OK) != 0 && config->member_count == 1) {
        setup_print(stdout, "no configuration file; this node alone");
    } else {
        setup_print(stdout, "%s: fine; %s, %u member%s, %s keys%s", file, config->node_name,
                    config->member_count, config->member_count == 1 ? "" : "s",
                    config->secret_key_file[0] != '\0' ? "with" : "without", check->expiry);
    }
}

int setup_check_config(const struct setup_options *options, struct config *config)
{
    struct setup_options own = *options;
    struct config_file environment;
    char why[MESSAGE_MAX];
    uid_t uid = 0;
    gid_t gid = 0;
    const bool have_user = setup_find_user(options, &uid, &gid);
    const bool may_switch = have_user && geteuid() == 0;
    struct check check = {.config = config,
                          .user = user_name(options),
                          .service = have_user && is_service_file(options)};

    if (check.service) {
        own.config = config_file_default; /* the unit names it, so it must exist */
    }
    if (!read_environment_file(options, &environment)) {
        return EX_CONFIG;
    }
    bool switched =
        may_switch && (check.service || options->user != NULL) && act_as(check.user, uid, gid);
    const int status = load_as_service(&own, &environment, config);
    if (status == EX_OK) {
        check_daemon(&check, have_user && geteuid() == uid);
    }
    /* Another file may become the service's later. */
    if (status == EX_OK && !check.failed && may_switch && !check.service && options->user == NULL &&
        config->secret_key_file[0] != '\0') {
        switched = act_as(check.user, uid, gid);
        if (switched && driver_check_keys(config, why, sizeof(why)) < 0) {
            setup_print(stderr, "warning: the service could not use this file: %s", why);
        }
    }
    if (switched && seteuid(0) != 0) {
        return EX_OSERR;
    }
    if (status != EX_OK || check.failed || check.incomplete) {
        return EX_CONFIG;
    }
    print_summary(options, &check);
    return EX_OK;
}
