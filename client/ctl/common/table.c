#include "client/ctl/common/table.h"

#include "client/ctl/common/text.h"
#include "proto/utf8.h"

#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <unistd.h>
#include <wchar.h>

#define INDENT 2 /* of the lines below a row */

struct table_cell {
    char *text;
    char *plain; /* in CSV; NULL: the text */
    enum table_mood mood;
};

struct table {
    const struct table_column *columns;
    uint32_t column_count;
    struct table_cell *cells; /* [capacity], row by row */
    size_t cell_count;
    size_t capacity;
    size_t row_count;
    size_t limit; /* 0 = none */
    bool failed;  /* out of memory */
};

struct table *table_new(const struct table_column *columns, uint32_t count)
{
    struct table *table = calloc(1, sizeof(*table));
    if (table) {
        table->columns = columns;
        table->column_count = count;
    }
    return table;
}

struct table *table_free(struct table *table)
{
    if (table) {
        for (size_t i = 0; i < table->cell_count; i++) {
            free(table->cells[i].text);
            free(table->cells[i].plain);
        }
        free(table->cells);
        free(table);
    }
    return NULL;
}

void table_limit(struct table *table, size_t width)
{
    if (table) {
        table->limit = width;
    }
}

void table_row(struct table *table)
{
    if (table) {
        table->row_count++;
    }
}

/* Adds to @text, which may be NULL, without control characters. False if out of memory. */
__attribute__((format(printf, 2, 0))) static bool add_text(char **text, const char *format,
                                                           va_list list)
{
    char *more;
    if (vasprintf(&more, format, list) < 0) {
        return false;
    }
    size_t used = *text ? strlen(*text) : 0;
    size_t size = 4 * strlen(more) + 1;
    char *grown = realloc(*text, used + size);
    if (grown) {
        text_clean(grown + used, size, more);
        *text = grown;
    }
    free(more);
    return grown != NULL;
}

/* The cell that was added last; NULL if there is none, or was no memory for one. */
static struct table_cell *table_last(struct table *table)
{
    return table && !table->failed && table->cell_count ? &table->cells[table->cell_count - 1]
                                                        : NULL;
}

void table_cell(struct table *table, const char *format, ...)
{
    if (!table || table->failed) {
        return;
    }
    if (table->cell_count == table->capacity) {
        size_t capacity = table->capacity ? 2 * table->capacity : 64;
        void *grown = reallocarray(table->cells, capacity, sizeof(table->cells[0]));
        if (!grown) {
            table->failed = true;
            return;
        }
        table->cells = grown;
        table->capacity = capacity;
    }
    va_list list;
    struct table_cell *cell = &table->cells[table->cell_count++];
    *cell = (struct table_cell){.text = NULL};
    va_start(list, format);
    table->failed = !add_text(&cell->text, format, list);
    va_end(list);
}

void table_more(struct table *table, const char *format, ...)
{
    struct table_cell *cell = table_last(table);
    va_list list;
    va_start(list, format);
    if (cell) {
        table->failed = !add_text(&cell->text, format, list);
    }
    va_end(list);
}

void table_plain(struct table *table, const char *format, ...)
{
    struct table_cell *cell = table_last(table);
    va_list list;
    va_start(list, format);
    if (cell) {
        table->failed = !add_text(&cell->plain, format, list);
    }
    va_end(list);
}

void table_bytes(struct table *table, uint64_t bytes)
{
    char text[32];
    table_cell(table, "%s", text_bytes(text, sizeof(text), bytes));
    table_plain(table, "%llu", (unsigned long long)bytes);
}

void table_count(struct table *table, int64_t count)
{
    char text[32];
    table_cell(table, "%s", text_count(text, sizeof(text), (double)count));
    table_plain(table, "%lld", (long long)count);
}

void table_duration(struct table *table, uint64_t ns)
{
    char text[32];
    table_cell(table, "%s", text_duration(text, sizeof(text), ns));
    table_plain(table, "%.9g", (double)ns / 1e9);
}

void table_percent(struct table *table, double fraction)
{
    table_cell(table, "%.0f%%", 100 * fraction);
    table_plain(table, "%.4g", fraction);
}

void table_mood(struct table *table, enum table_mood mood)
{
    struct table_cell *cell = table_last(table);
    if (cell) {
        cell->mood = mood;
    }
}

static const struct table_cell *table_at(const struct table *table, size_t row, uint32_t column)
{
    return &table->cells[row * table->column_count + column];
}

static void csv_cell(FILE *out, const struct table_cell *cell)
{
    const char *text = cell->plain ? cell->plain : cell->text;
    if (strcmp(text, "-") == 0) {
        return;
    }
    /* A spreadsheet would run it as a formula. Lists of numbers, inf and nan are harmless. */
    bool is_formula = text[strspn(text, "0123456789.e+- infa")] && strchr("=+-@", text[0]);
    if (!is_formula && !strpbrk(text, ",\"\n")) {
        fputs(text, out);
        return;
    }
    fputs(is_formula ? "\"'" : "\"", out);
    for (; *text; text++) {
        if (*text == '"') {
            fputc('"', out);
        }
        fputc(*text, out);
    }
    fputc('"', out);
}

static int table_print_csv(const struct table *table, const struct ctl *ctl)
{
    uint32_t count = table->column_count;
    while (table->columns[count - 1].flags & TABLE_NO_CSV) {
        count--;
    }
    for (uint32_t c = 0; c < count && !ctl->no_headers; c++) {
        fprintf(ctl->out, "%s%s", c ? "," : "", table->columns[c].name);
    }
    if (!ctl->no_headers) {
        fputc('\n', ctl->out);
    }
    for (size_t row = 0; row < table->row_count; row++) {
        for (uint32_t c = 0; c < count; c++) {
            fputs(c ? "," : "", ctl->out);
            csv_cell(ctl->out, table_at(table, row, c));
        }
        fputc('\n', ctl->out);
    }
    return 0;
}

/* The bytes of @text that fit into @room columns of a terminal, and in @ret_width their columns. */
static size_t table_fit(const char *text, size_t room, size_t *ret_width)
{
    size_t bytes = 0;
    *ret_width = 0;
    while (text[bytes] != '\0') {
        uint32_t code;
        const size_t length = utf8_decode(text + bytes, &code);
        const int known = wcwidth((wchar_t)code);
        const size_t width = known < 0 ? 1 : (size_t)known;
        if (length == 0 || *ret_width + width > room) {
            break;
        }
        bytes += length;
        *ret_width += width;
    }
    return bytes;
}

static size_t table_width(const char *text)
{
    size_t width;
    table_fit(text, SIZE_MAX, &width);
    return width;
}

static size_t table_column_width(const struct table *table, uint32_t column)
{
    size_t width = table_width(table->columns[column].name);
    for (size_t row = 0; row < table->row_count; row++) {
        size_t cell = table_width(table_at(table, row, column)->text);
        width = cell > width ? cell : width;
    }
    return width + 1; /* the gap to the next one */
}

/* 0 if the output is no terminal. */
static size_t terminal_width(const struct ctl *ctl)
{
    struct winsize size;
    int fd = fileno(ctl->out);
    return fd >= 0 && isatty(fd) && ioctl(fd, TIOCGWINSZ, &size) == 0 ? size.ws_col : 0;
}

/* Of the terminal, or the table's limit; 0 = lines may be as long as they like. */
static size_t table_room(const struct table *table, const struct ctl *ctl)
{
    const size_t room = terminal_width(ctl);
    return table->limit != 0 && (room == 0 || room > table->limit) ? table->limit : room;
}

/* The next of the @shown columns to leave out, or the number of columns if all must stay. */
static uint32_t table_least_needed(const struct table *table, uint32_t shown)
{
    uint32_t widest = table->column_count;
    size_t width = 0;
    for (uint32_t c = 0; c < table->column_count; c++) {
        const int flags = shown >> c & 1 ? table->columns[c].flags : 0;
        if (flags & TABLE_SPARE) {
            return c;
        }
        if ((flags & TABLE_OPTIONAL) && table_column_width(table, c) > width) {
            widest = c;
            width = table_column_width(table, c);
        }
    }
    return widest;
}

/* Which columns are shown, as bits: with all of them a terminal may be too narrow, and what is cut
 * then would be of the columns that are read first. */
static uint32_t table_shown(const struct table *table, const struct ctl *ctl)
{
    bool wide = ctl->format == CTL_WIDE;
    uint32_t shown = 0;
    size_t room = wide ? 0 : table_room(table, ctl);
    size_t used = 0;
    for (uint32_t c = 0; c < table->column_count; c++) {
        if (!(table->columns[c].flags & (TABLE_CSV_ONLY | (wide ? 0 : TABLE_WIDE | TABLE_BELOW)))) {
            shown |= 1u << c;
            used += table_column_width(table, c);
        }
    }
    while (room && used > room + 1) {
        const uint32_t c = table_least_needed(table, shown);
        if (c == table->column_count) {
            break;
        }
        shown &= ~(1u << c);
        used -= table_column_width(table, c);
    }
    return shown;
}

static bool table_has_lines_below(const struct table *table, const struct ctl *ctl)
{
    return ctl->format != CTL_WIDE && (table->columns[table->column_count - 1].flags & TABLE_BELOW);
}

static void table_print_below(const struct table *table, const struct ctl *ctl, size_t row)
{
    const size_t room = table_room(table, ctl);
    const char *text = table_at(table, row, table->column_count - 1)->text;
    while (*text != '\0') {
        const size_t length = text_line_length(text, room > INDENT ? room - INDENT : SIZE_MAX);
        fprintf(ctl->out, "%*s%.*s\n", INDENT, "", (int)length, text);
        text += length + strspn(text + length, " ");
    }
}

/* Prints @text in @column, whose @width includes the gap, and then the gap or the end of the line.
 */
static void table_print_cell(const struct ctl *ctl, const struct table_column *column, size_t width,
                             const char *text, enum table_mood mood, bool is_last)
{
    static const char *const colours[] = {NULL, "\033[32m", "\033[33m", "\033[31m"};
    size_t used;
    const int bytes = (int)table_fit(text, width - 1, &used);
    const int padding = (int)(width - 1 - used);
    const int before = column->flags & TABLE_RIGHT ? padding : 0;

    if (ctl->colour && mood != TABLE_PLAIN) {
        fprintf(ctl->out, "%*s%s%.*s\033[0m", before, "", colours[mood], bytes, text);
    } else {
        fprintf(ctl->out, "%*s%.*s", before, "", bytes, text);
    }
    if (is_last) {
        fputc('\n', ctl->out);
    } else {
        fprintf(ctl->out, "%*s ", padding - before, "");
    }
}

/* Fills in the widths of the @shown columns. Those that may be cut shrink to fit a terminal, at
 * most to their names. */
static void table_widths(const struct table *table, const struct ctl *ctl, uint32_t shown,
                         size_t *widths)
{
    const size_t room = terminal_width(ctl);
    size_t used = 0;
    for (uint32_t c = 0; c < table->column_count; c++) {
        widths[c] = shown >> c & 1 ? table_column_width(table, c) : 0;
        used += widths[c];
    }
    for (uint32_t c = 0; c < table->column_count && room > 0; c++) {
        const struct table_column *column = &table->columns[c];
        const size_t least = table_width(column->name) + 1;
        while ((column->flags & TABLE_TRUNC) && used > room + 1 && widths[c] > least) {
            widths[c]--;
            used--;
        }
    }
}

static int table_print_columns(const struct table *table, const struct ctl *ctl)
{
    const uint32_t shown = table_shown(table, ctl);
    const bool has_header = !ctl->no_headers && table->row_count > 0;
    size_t widths[32] = {0};

    table_widths(table, ctl, shown, widths);
    for (uint32_t c = 0; c < table->column_count; c++) {
        const struct table_column *column = &table->columns[c];
        if (has_header && (shown >> c & 1)) {
            table_print_cell(ctl, column, widths[c], column->name, TABLE_PLAIN, shown >> c == 1);
        }
    }
    for (size_t row = 0; row < table->row_count; row++) {
        for (uint32_t c = 0; c < table->column_count; c++) {
            const struct table_cell *cell = table_at(table, row, c);
            if (shown >> c & 1) {
                table_print_cell(ctl, &table->columns[c], widths[c], cell->text, cell->mood,
                                 shown >> c == 1);
            }
        }
        if (table_has_lines_below(table, ctl)) {
            table_print_below(table, ctl, row);
        }
    }
    return 0;
}

int table_print(const struct table *table, const struct ctl *ctl, struct error *error)
{
    int r = -1;
    if (table && !table->failed) {
        switch (ctl->format) {
        case CTL_CSV:
            r = table_print_csv(table, ctl);
            break;
        case CTL_NAME:
            for (size_t row = 0; row < table->row_count; row++) {
                fprintf(ctl->out, "%s\n", table_at(table, row, 0)->text);
            }
            r = 0;
            break;
        default:
            r = table_print_columns(table, ctl);
            break;
        }
    }
    if (r) {
        return error_set(error, EX_OSERR, "NO_MEMORY", "not enough memory for the table");
    }
    return EX_OK;
}
