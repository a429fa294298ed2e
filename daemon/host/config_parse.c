/* One INI file: bytes in, values and problems out. */
#include "daemon/host/config_parse.h"
#include "daemon/host/config_key.h"
#include "daemon/host/config_value.h"

#include <ctype.h>
#include <stdarg.h>
#include <stdio.h>
#include <string.h>

#define LINE_MAX_BYTES 1024
_Static_assert(LINE_MAX_BYTES <= CONFIG_VALUE_MAX, "a value is part of a line");

struct parse {
    struct config *config;
    struct config_problems *problems;
    const char *file;
    enum config_source source;
    uint32_t line;
    char section[64];
    bool skip; /* the section is unknown, which was said already */
};

void config_complain(struct config_problems *problems, const char *format, ...)
{
    char raw[1280];
    char text[2048];
    va_list args;
    va_start(args, format);
    vsnprintf(raw, sizeof(raw), format, args);
    va_end(args);
    text_escape(text, sizeof(text), raw);
    problems->count++;
    size_t used = strlen(problems->text);
    size_t length = strlen(text);
    if (used + length + 2 <= sizeof(problems->text)) {
        memcpy(problems->text + used, text, length);
        memcpy(problems->text + used + length, "\n", 2);
    }
}

void config_format_place(const struct config_origin *origin, char *ret, size_t size)
{
    if (origin->line > 0) {
        snprintf(ret, size, "%s:%u", origin->file, (unsigned)origin->line);
    } else {
        snprintf(ret, size, "%s", origin->file);
    }
}

void config_set(struct config *config, int key, const char *value,
                const struct config_origin *origin, struct config_problems *problems)
{
    const struct config_key *spec = &config_keys[key];
    struct config_origin *previous = &config->origins[key];
    char place[CONFIG_TEXT_MAX + 16];
    char text[CONFIG_SAY_MAX];
    bool same = previous->source == origin->source && strcmp(previous->file, origin->file) == 0;
    config_format_place(origin, place, sizeof(place));
    if (same && origin->line > 0 && !config_key_is_list(spec)) {
        config_complain(problems, "%s: [%s] %s is set already on line %u", place, spec->section,
                        spec->name, (unsigned)previous->line);
        return;
    }
    /* A list is the entries of one source. */
    if (!same && config_key_is_list(spec)) {
        config_key_clear(config, spec);
    }
    *previous = *origin;
    if (!config_key_set(config, spec, value, text)) {
        config_complain(problems, "%s: [%s] %s = %.200s: it %s", place, spec->section, spec->name,
                        value, text);
    }
}

void config_complain_unknown(struct config_problems *problems, const char *place,
                             const char *section, const char *name)
{
    const char *guess = config_key_guess(section, name);
    const char *what = section == NULL ? "section" : "key";
    config_complain(problems,
                    guess != NULL ? "%s: unknown %s \"%.64s\"%s%s, did you mean \"%s\"?"
                                  : "%s: unknown %s \"%.64s\"%s%s",
                    place, what, name, section != NULL ? " in " : "",
                    section != NULL ? section : "", guess);
}

static void parse_place(const struct parse *parse, char *ret, size_t size)
{
    snprintf(ret, size, "%s:%u", parse->file, (unsigned)parse->line);
}

/* The length of the blank at @text: a space, a tab, a carriage return or a no-break space. */
static size_t blank_at(const char *text)
{
    if (*text == ' ' || *text == '\t' || *text == '\r') {
        return 1;
    }
    return strncmp(text, "\xc2\xa0", 2) == 0 ? 2 : 0;
}

static char *skip_blanks(char *text)
{
    while (blank_at(text) > 0) {
        text += blank_at(text);
    }
    return text;
}

/* Cuts blanks off both ends, in place. */
static char *trim(char *text)
{
    text = skip_blanks(text);
    char *end = text;
    for (char *at = text; *at != '\0'; at = skip_blanks(end)) {
        end = at + 1;
    }
    *end = '\0';
    return text;
}

static bool is_comment_or_end(char *text)
{
    return strchr("#;", *skip_blanks(text)) != NULL;
}

static void parse_section(struct parse *parse, char *text)
{
    char place[CONFIG_TEXT_MAX + 16];
    parse_place(parse, place, sizeof(place));
    char *end = strchr(text, ']');
    parse->skip = true;
    if (end == NULL || end == text + 1 || !is_comment_or_end(end + 1)) {
        config_complain(parse->problems, "%s: a section is written [name]", place);
        return;
    }
    *end = '\0';
    const char *name = trim(text + 1);
    if (strlen(name) >= sizeof(parse->section) || !config_key_section_exists(name)) {
        config_complain_unknown(parse->problems, place, NULL, name);
        return;
    }
    snprintf(parse->section, sizeof(parse->section), "%s", name);
    parse->skip = false;
}

/* Whether @word, which starts with # or ; and follows @words_before words, belongs to the value. */
static bool continues_value(const struct config_key *key, const char *word, uint32_t words_before)
{
    char copy[LINE_MAX_BYTES];
    snprintf(copy, sizeof(copy), "%.*s", (int)strcspn(word, " \t\r"), word);
    if (key->kind == CONFIG_KIND_MEMBER) {
        return words_before == 2 && config_value_is_key(copy);
    }
    /* "/data/run #2" and "/data/run #b/keys" are paths; "#old", "#/old/path" and "#2024 moved" are
     * comments. */
    const char *next = word + strlen(copy) + strspn(word + strlen(copy), " \t\r");
    const bool ends_path =
        *next == '\0' || *next == '#' || *next == ';' || strchr(word, '/') != NULL;
    return (key->kind == CONFIG_KIND_PATH || key->kind == CONFIG_KIND_ENDPOINT) &&
           words_before > 0 &&
           ((isdigit((unsigned char)copy[1]) && ends_path) ||
            (copy[1] != '/' && strchr(copy, '/') != NULL));
}

/* Returns the start of the comment in the text after "=", or its end. */
static char *find_comment(const struct config_key *key, char *text)
{
    const bool is_free_text = key->kind == CONFIG_KIND_PATH || key->kind == CONFIG_KIND_ENDPOINT ||
                              key->kind == CONFIG_KIND_GROUP || config_key_is_list(key);
    uint32_t words = 0;
    if (!is_free_text) {
        return text + strcspn(text, "#;");
    }
    for (text = skip_blanks(text); *text != '\0'; text = skip_blanks(text), words++) {
        if (is_comment_or_end(text) && !continues_value(key, text, words)) {
            break;
        }
        while (*text != '\0' && blank_at(text) == 0) {
            text++;
        }
    }
    return text;
}

/*
 * Removes quotes and comment from the text after "=", in place. NULL if the comment may be another
 * entry of a list, since ";" separates entries in the environment.
 */
static char *find_value(const struct config_key *key, char *text)
{
    text = trim(text);
    char *quote = *text == '"' || *text == '\'' ? strchr(text + 1, *text) : NULL;
    if (quote != NULL && is_comment_or_end(quote + 1)) {
        *quote = '\0';
        return text + 1;
    }
    char *comment = find_comment(key, text);
    if (*comment == ';' && (key->kind == CONFIG_KIND_MEMBER || key->kind == CONFIG_KIND_URL) &&
        strstr(comment, "://") != NULL) {
        return NULL;
    }
    *comment = '\0';
    return trim(text);
}

void config_write(const struct config_key *key, const char *value, FILE *out)
{
    char copy[CONFIG_VALUE_MAX];
    snprintf(copy, sizeof(copy), "%s", value);
    const char *read = find_value(key, copy);
    const char *quote = strchr(value, '"') != NULL ? "'" : "\"";
    if (read != NULL && strcmp(read, value) == 0) {
        quote = "";
    }
    fprintf(out, "%s =%s%s%s%s\n", key->name, *value != '\0' ? " " : "", quote, value, quote);
}

static void parse_assignment(struct parse *parse, char *text)
{
    char place[CONFIG_TEXT_MAX + 16];
    parse_place(parse, place, sizeof(place));
    char *equals = strchr(text, '=');
    if (equals == NULL) {
        config_complain(parse->problems, "%s: neither [section] nor key = value", place);
        return;
    }
    if (parse->skip) {
        return;
    }
    if (parse->section[0] == '\0') {
        config_complain(parse->problems, "%s: a key before the first [section]", place);
        return;
    }
    *equals = '\0';
    const char *name = trim(text);
    int key = config_key_find(parse->section, name);
    if (key < 0) {
        config_complain_unknown(parse->problems, place, parse->section, name);
        return;
    }
    const char *value = find_value(&config_keys[key], equals + 1);
    if (value == NULL) {
        const char *entry = config_keys[key].kind == CONFIG_KIND_URL ? "URL" : "member";
        config_complain(parse->problems,
                        "%s: the text after ; may be a %s or a comment: write one %s per "
                        "line, and start the comment with #",
                        place, entry, entry);
        return;
    }
    struct config_origin origin = {.source = parse->source, .line = parse->line};
    snprintf(origin.file, sizeof(origin.file), "%s", parse->file);
    config_set(parse->config, key, value, &origin, parse->problems);
}

static void parse_line(struct parse *parse, const char *bytes, size_t length)
{
    char line[LINE_MAX_BYTES];
    parse->line++;
    if (length >= sizeof(line) || memchr(bytes, '\0', length) != NULL) {
        config_complain(parse->problems, "%s:%u: the line %s", parse->file, (unsigned)parse->line,
                        length >= sizeof(line) ? "is longer than 1023 bytes" : "holds a NUL byte");
        return;
    }
    memcpy(line, bytes, length);
    line[length] = '\0';
    char *text = trim(line);
    if (*text == '\0' || *text == '#' || *text == ';') {
        return;
    }
    if (*text == '[') {
        parse_section(parse, text);
    } else {
        parse_assignment(parse, text);
    }
}

void config_parse(struct config *config, const char *bytes, size_t length, const char *file,
                  enum config_source source, struct config_problems *problems)
{
    struct parse parse = {.config = config, .problems = problems, .file = file, .source = source};
    size_t first = 0;
    while (first < length) {
        const char *end = memchr(bytes + first, '\n', length - first);
        size_t line = end != NULL ? (size_t)(end - (bytes + first)) : length - first;
        parse_line(&parse, bytes + first, line);
        first += line + 1;
    }
}
