#include "client/ctl/plan/plan_csv.h"

#include <stdlib.h>
#include <string.h>

#define TITLE_LINES_MAX 100
#define COLUMNS_MAX 16384 /* as in Excel */

/* Reads a cell in quotes from *@at. NULL if it has no closing quote. */
static json_t *read_quoted(const char **at)
{
    const char *start = *at + 1;
    const char *end = strchr(start, '"');
    size_t used = 0;

    while (end && end[1] == '"') {
        end = strchr(end + 2, '"');
    }
    char *text = end ? malloc((size_t)(end - start) + 1) : NULL;
    if (!text) {
        return NULL;
    }
    for (const char *c = start; c < end; c += *c == '"' ? 2 : 1) {
        text[used++] = *c;
    }
    json_t *cell = json_stringn_nocheck(text, used);
    free(text);
    *at = end + 1;
    return cell;
}

/* Reads the row at *@at as an array of strings, and moves on to the next. NULL if its quotes do not
 * match or it has too many cells. */
static json_t *read_row(const char **at, char separator)
{
    const char ends[] = {separator, '\n', '\0'};
    const char *blanks = separator == '\t' ? " " : " \t";
    json_t *row = json_array();

    for (bool more = true; more; *at += **at != '\0') {
        json_t *cell;

        *at += strspn(*at, blanks);
        if (**at == '"') {
            cell = read_quoted(at);
            *at += strspn(*at, blanks);
        } else {
            const char *start = *at;
            size_t length = strcspn(start, ends);

            *at += length;
            while (length > 0 && strchr(blanks, start[length - 1])) {
                length--;
            }
            cell = json_stringn_nocheck(start, length);
        }
        if (json_array_append_new(row, cell) < 0 || json_array_size(row) > COLUMNS_MAX ||
            !strchr(ends, **at)) {
            json_decref(row);
            return NULL;
        }
        more = **at == separator;
    }
    return row;
}

static const char *cell_at(const json_t *row, size_t column)
{
    const char *text = json_string_value(json_array_get(row, column));

    return text ? text : "";
}

/* The number of cells up to the last one that is not empty. */
static size_t used_cells(const json_t *row)
{
    size_t count = json_array_size(row);

    while (count > 0 && !*cell_at(row, count - 1)) {
        count--;
    }
    return count;
}

/* How well @row serves as the header; 0 if it names no required key. */
static size_t header_score(const json_t *row, const struct plan_key *keys, uint32_t required)
{
    uint32_t named = 0;

    for (size_t c = 0; c < json_array_size(row); c++) {
        const int key = plan_key_find(keys, cell_at(row, c));
        named |= key >= 0 ? PLAN_KEY(key) : 0;
    }
    return named & required ? (size_t)__builtin_popcount(named) * COLUMNS_MAX + used_cells(row) : 0;
}

/* Takes the row at @line as the header if it is one, with the separator that suits it best. */
static bool try_header(struct plan_csv *csv, struct plan_reader *reader, const char *line,
                       const struct plan_key *keys, uint32_t required)
{
    const char *next = NULL;
    size_t best = 0;

    for (const char *separator = ",;\t|"; *separator; separator++) {
        const char *at = line;
        json_t *row = read_row(&at, *separator);
        const size_t score = header_score(row, keys, required);

        if (score > best) {
            json_decref(csv->header);
            *csv = (struct plan_csv){.header = json_incref(row), .separator = *separator};
            best = score;
            next = at;
        }
        json_decref(row);
    }
    if (next) {
        plan_reader_advance(reader, line);
        reader->cursor.record_line = reader->cursor.line;
        plan_reader_advance(reader, next);
    }
    return next != NULL;
}

bool plan_csv_begin(struct plan_csv *csv, struct plan_reader *reader, const struct plan_key *keys,
                    uint32_t required)
{
    const char *line = reader->cursor.at;
    uint32_t named = 0;

    *csv = (struct plan_csv){0};
    for (int i = 0; !try_header(csv, reader, line, keys, required); i++) {
        /* A line of one number is data without a header, not a title. */
        const size_t digits = strspn(line, "0123456789. \t");
        const bool is_data = line[digits] == '\n' && strcspn(line, "0123456789") < digits;
        line = strchr(line, '\n');
        if (!line || is_data || i == TITLE_LINES_MAX) {
            return false;
        }
        line++;
    }
    /* A title of one cell, such as "Tokens", looks like a header until the real one follows. */
    if (used_cells(csv->header) == 1) {
        line = reader->cursor.at + strspn(reader->cursor.at, ",;| \t\n");
        while (line > reader->cursor.at && line[-1] != '\n') {
            line--;
        }
        (void)try_header(csv, reader, line, keys, required);
    }
    for (size_t c = 0; c < json_array_size(csv->header); c++) {
        const int key = plan_key_find(keys, cell_at(csv->header, c));
        if (key >= 0 && (named & PLAN_KEY(key))) {
            return plan_refuse(reader, "the header has the column \"%.48s\" twice",
                               cell_at(csv->header, c));
        }
        named |= key >= 0 ? PLAN_KEY(key) : 0;
    }
    return true;
}

/* Whether a spreadsheet, a database or pandas would write @text for a missing value. */
static bool is_missing(const char *text)
{
    return !*text || plan_name_is(text, "null nan none na n/a #n/a <na>");
}

static json_t *row_object(const struct plan_csv *csv, struct plan_reader *reader, const json_t *row)
{
    const size_t columns = json_array_size(csv->header);

    /* With a cell too few or too many, the values may stand in the wrong columns. */
    if (json_array_size(row) < used_cells(csv->header) || used_cells(row) > columns) {
        plan_refuse(reader, "the row has %zu cells, but the header has %zu%s", json_array_size(row),
                    columns,
                    used_cells(row) > columns ? "; quote cells that contain the separator" : "");
        return NULL;
    }
    if (plan_name_is(cell_at(row, 0), "total total: totals sum subtotal grand_total")) {
        plan_refuse(reader, "the row \"%.48s\" looks like a sum of other rows; remove it",
                    cell_at(row, 0));
        return NULL;
    }
    json_t *object = json_object();
    for (size_t c = 0; c < columns; c++) {
        if (!is_missing(cell_at(row, c))) {
            json_object_set_nocheck(object, cell_at(csv->header, c), json_array_get(row, c));
        } else if (*cell_at(csv->header, c)) {
            json_object_set_nocheck(object, cell_at(csv->header, c), json_null());
        }
    }
    return object;
}

json_t *plan_csv_next(const struct plan_csv *csv, struct plan_reader *reader)
{
    json_t *object = NULL;

    while (!object && !plan_is_refused(reader) && *reader->cursor.at) {
        const char *at = reader->cursor.at;
        const bool has_hash = at[0] == '#' && strchr(" \n", at[1]);
        json_t *row = read_row(&at, csv->separator);
        const size_t columns = json_array_size(csv->header);
        /* "#DIV/0!" is data. So is "# 12,7000" if it fits the header. */
        const bool is_comment = has_hash && (columns == 1 || json_array_size(row) != columns);

        reader->cursor.record_line = reader->cursor.line;
        if (is_comment) {
            at = strchrnul(reader->cursor.at, '\n');
        } else if (!row) {
            plan_refuse(reader, "the row has an unmatched quote, or more than %d cells",
                        COLUMNS_MAX);
        } else if (used_cells(row) > 0 && !json_equal(row, csv->header)) {
            object = row_object(csv, reader, row);
        }
        plan_reader_advance(reader, at);
        json_decref(row);
    }
    return object;
}
