#include "daemon/cluster/etcd/gateway.h"

#include <dlfcn.h>
#include <errno.h>
#include <resolv.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

void gateway_clean(char *text)
{
    for (; *text != '\0'; text++) {
        *text = (char)(*text >= ' ' && *text <= '~' ? *text : '?');
    }
}

#ifdef SEQSYNC_WITHOUT_CURL

int gateway_open(struct gateway *gateway, const struct config *config)
{
    *gateway = (struct gateway){
        .config = config,
        .why = "[cluster] etcd: seqsync was built without libcurl; try: install "
               "libcurl4-openssl-dev (apt) or libcurl-devel (dnf) and build seqsync again"};
    return -ENOSYS;
}

void gateway_close(struct gateway *gateway)
{
    (void)gateway;
}

json_t *gateway_call(struct gateway *gateway, const char *path, json_t *request, long timeout_ms)
{
    (void)gateway;
    (void)path;
    (void)timeout_ms;
    json_decref(request);
    return NULL;
}

bool gateway_admits_anyone(const struct gateway *gateway)
{
    (void)gateway;
    return false;
}

#else

#include <curl/curl.h>

#define ANSWER_BYTES_MAX (2 * CONFIG_FILE_BYTES_MAX)
#define HTTP_NOT_FOUND 404

/* Loaded only with [cluster] etcd: libcurl and its TLS libraries would otherwise be in the wheel.
 */
#define CURL_LIBRARY "libcurl.so.4"
#define CURL_FUNCTIONS(X) X(init) X(cleanup) X(setopt) X(perform) X(getinfo) X(strerror)
#define CURL_DECLARE(name) __typeof__(curl_easy_##name) *(name);
#define CURL_LOAD(name)                                                                            \
    found &= (*(void **)&easy.name = dlsym(library, "curl_easy_" #name)) != NULL;

static struct {
    CURL_FUNCTIONS(CURL_DECLARE)
} easy;

static bool load(void)
{
    void *library = dlopen(CURL_LIBRARY, RTLD_NOW | RTLD_LOCAL);
    bool found = true;

    if (library == NULL) {
        return false;
    }
    CURL_FUNCTIONS(CURL_LOAD)
    return found;
}

static size_t on_data(const char *data, size_t size, size_t count, void *out)
{
    return ftell(out) < (long)ANSWER_BYTES_MAX ? fwrite(data, size, count, out) : 0;
}

static CURL *new_handle(const struct config *config, bool with_certificate)
{
    CURL *curl = easy.init();
    bool set = curl != NULL && easy.setopt(curl, CURLOPT_NOSIGNAL, 1L) == CURLE_OK &&
               easy.setopt(curl, CURLOPT_PROXY, "") == CURLE_OK &&
               easy.setopt(curl, CURLOPT_HTTP_VERSION, (long)CURL_HTTP_VERSION_1_1) == CURLE_OK &&
               easy.setopt(curl, CURLOPT_WRITEFUNCTION, on_data) == CURLE_OK;

    if (set && config->etcd_ca_file[0] != '\0') {
        set = easy.setopt(curl, CURLOPT_CAINFO, config->etcd_ca_file) == CURLE_OK;
        (void)easy.setopt(curl, CURLOPT_CAPATH, NULL); /* not the system's authorities as well */
    }
    if (set && with_certificate && config->etcd_cert_file[0] != '\0') {
        set = easy.setopt(curl, CURLOPT_SSLCERT, config->etcd_cert_file) == CURLE_OK &&
              easy.setopt(curl, CURLOPT_SSLKEY, config->etcd_key_file) == CURLE_OK;
    }
    if (!set) {
        easy.cleanup(curl);
        return NULL;
    }
#if LIBCURL_VERSION_NUM >= 0x075700
    (void)easy.setopt(curl, CURLOPT_QUICK_EXIT, 1L); /* a timeout does not wait for a name lookup */
#endif
    return curl;
}

int gateway_open(struct gateway *gateway, const struct config *config)
{
    const char *const files[] = {config->etcd_ca_file, config->etcd_cert_file,
                                 config->etcd_key_file};

    *gateway = (struct gateway){.config = config,
                                .url = config->etcd_url_first,
                                .why = "[cluster] etcd needs " CURL_LIBRARY
                                       " with TLS; try: install libcurl (Debian: libcurl4)"};
    for (size_t i = 0; i < sizeof(files) / sizeof(files[0]); i++) {
        if (files[i][0] != '\0' && eaccess(files[i], R_OK) != 0) {
            const int code = errno;
            (void)snprintf(gateway->why, sizeof(gateway->why),
                           "cannot read %s of [cluster]: %s; try: give the daemon's user that file",
                           files[i], strerror(code));
            return -code;
        }
    }
    gateway->curl = load() ? new_handle(config, /* with_certificate= */ true) : NULL;
    return gateway->curl != NULL ? 0 : -ENOSYS;
}

void gateway_close(struct gateway *gateway)
{
    if (gateway->curl != NULL) {
        easy.cleanup(gateway->curl);
        gateway->curl = NULL;
    }
}

/* NULL with the reason in @why. */
static json_t *post(CURL *curl, const char *url, const char *body, long timeout_ms,
                    char why[CURL_ERROR_SIZE])
{
    char *text = NULL;
    size_t size = 0;
    FILE *out = open_memstream(&text, &size);

    why[0] = '\0';
    const bool set = out != NULL && body != NULL &&
                     easy.setopt(curl, CURLOPT_URL, url) == CURLE_OK &&
                     easy.setopt(curl, CURLOPT_POSTFIELDS, body) == CURLE_OK &&
                     easy.setopt(curl, CURLOPT_TIMEOUT_MS, timeout_ms) == CURLE_OK &&
                     easy.setopt(curl, CURLOPT_ERRORBUFFER, why) == CURLE_OK &&
                     easy.setopt(curl, CURLOPT_WRITEDATA, out) == CURLE_OK;
    const CURLcode code = set ? easy.perform(curl) : CURLE_OUT_OF_MEMORY;
    (void)easy.setopt(curl, CURLOPT_ERRORBUFFER, NULL);
    const bool whole = out != NULL && fclose(out) == 0 && code == CURLE_OK;
    json_t *answer = whole ? json_loadb(text, size, 0, NULL) : NULL;
    /* Streaming calls wrap their answer. Only a success has a header. */
    json_t *result = json_object_get(answer, "result");
    result = result != NULL ? result : answer;
    result = json_is_object(json_object_get(result, "header")) ? json_incref(result) : NULL;
    long status = 0;
    (void)easy.getinfo(curl, CURLINFO_RESPONSE_CODE, &status);
    /* The gateway's own 404, as for an unknown lease, is JSON. */
    if (whole && answer == NULL && status == HTTP_NOT_FOUND) {
        (void)snprintf(why, CURL_ERROR_SIZE,
                       "it has no JSON gateway (HTTP 404); try: set enable-grpc-gateway: true in "
                       "etcd's YAML file, and restart etcd");
    } else if (result == NULL && whole) {
        const char *message = json_string_value(json_object_get(answer, "message"));
        message = message != NULL ? message : text;
        (void)snprintf(why, CURL_ERROR_SIZE, "it answers: %.*s", (int)strcspn(message, "\r\n"),
                       message);
    } else if (result == NULL && why[0] == '\0') {
        (void)snprintf(why, CURL_ERROR_SIZE, "%s", easy.strerror(code));
    }
    json_decref(answer);
    free(text);
    return result;
}

json_t *gateway_call(struct gateway *gateway, const char *path, json_t *request, long timeout_ms)
{
    const char *base = gateway->config->etcd_urls[gateway->url];
    char url[2 * CONFIG_TEXT_MAX];
    char why[CURL_ERROR_SIZE];
    char *body = json_dumps(request, JSON_COMPACT);

    (void)snprintf(url, sizeof(url), "%s/v3/%s", base, path);
    json_t *answer = post(gateway->curl, url, body, timeout_ms, why);
    free(body);
    json_decref(request);
    gateway->failures = answer != NULL ? 0 : gateway->failures + 1;
    if (answer == NULL) {
        gateway_clean(why);
        (void)snprintf(gateway->why, sizeof(gateway->why), "%.100s: %s", base, why);
        gateway->url = (gateway->url + 1) % gateway->config->etcd_url_count;
    }
    return answer;
}

bool gateway_admits_anyone(const struct gateway *gateway)
{
    char url[2 * CONFIG_TEXT_MAX];
    char why[CURL_ERROR_SIZE];
    CURL *curl = new_handle(gateway->config, /* with_certificate= */ false);

    if (curl == NULL) {
        return false;
    }
    (void)snprintf(url, sizeof(url), "%s/v3/kv/txn", gateway->config->etcd_urls[gateway->url]);
    json_t *answer = post(curl, url, "{}", GATEWAY_READ_MS, why);
    const bool admitted = answer != NULL;
    json_decref(answer);
    easy.cleanup(curl);
    return admitted;
}

#endif

/* ---- JSON; a part that lacks memory is NULL, and so is every request that contains it ---- */

static json_t *encode(const char *text)
{
    const size_t size = strlen(text) / 3 * 4 + 5;
    char *coded = malloc(size);
    const bool done =
        coded != NULL && b64_ntop((const unsigned char *)text, strlen(text), coded, size) >= 0;
    json_t *string = done ? json_string(coded) : NULL;

    free(coded);
    return string;
}

static json_t *encode_key(const struct gateway *gateway, const char *key)
{
    const char *prefix = gateway->config->etcd_prefix;
    const size_t length = strlen(prefix);
    char path[2 * CONFIG_TEXT_MAX];

    (void)snprintf(path, sizeof(path), "%s%s%s", prefix, prefix[length - 1] == '/' ? "" : "/", key);
    return encode(path);
}

json_t *gateway_equals(const struct gateway *gateway, const char *key, const char *target,
                       int64_t revision)
{
    return json_pack("{s:o, s:s, s:I}", "key", encode_key(gateway, key), "target", target,
                     strcmp(target, "MOD") == 0 ? "mod_revision" : "create_revision",
                     (json_int_t)revision);
}

json_t *gateway_get(const struct gateway *gateway, const char *key)
{
    return json_pack("{s:{s:o}}", "request_range", "key", encode_key(gateway, key));
}

json_t *gateway_put(const struct gateway *gateway, const char *key, const char *value,
                    int64_t lease)
{
    return json_pack("{s:{s:o, s:o, s:I}}", "request_put", "key", encode_key(gateway, key), "value",
                     encode(value), "lease", (json_int_t)lease);
}

json_t *gateway_delete(const struct gateway *gateway, const char *key)
{
    return json_pack("{s:{s:o}}", "request_delete_range", "key", encode_key(gateway, key));
}

bool gateway_succeeded(const json_t *answer)
{
    return json_is_true(json_object_get(answer, "succeeded"));
}

int64_t gateway_number(const json_t *object, const char *name)
{
    const char *text = json_string_value(json_object_get(object, name));

    return text != NULL ? strtoll(text, NULL, 10) : 0;
}

bool gateway_entry(const json_t *answer, size_t index, struct gateway_entry *ret)
{
    const json_t *range = json_object_get(
        json_array_get(json_object_get(answer, "responses"), index), "response_range");
    const json_t *entry = json_array_get(json_object_get(range, "kvs"), 0);
    const char *coded = json_string_value(json_object_get(entry, "value"));
    const size_t size = coded != NULL ? strlen(coded) : 0;

    *ret = (struct gateway_entry){.created = gateway_number(entry, "create_revision"),
                                  .modified = gateway_number(entry, "mod_revision"),
                                  .lease = gateway_number(entry, "lease")};
    if (entry == NULL) {
        return range != NULL;
    }
    ret->value = ret->created > 0 && ret->modified > 0 ? calloc(size + 1, 1) : NULL;
    if (ret->value != NULL && size > 0) {
        const int length = b64_pton(coded, (unsigned char *)ret->value, size);
        ret->value[length == (int)strlen(ret->value) ? length : 0] = '\0';
    }
    return ret->value != NULL;
}
