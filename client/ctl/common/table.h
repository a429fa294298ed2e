/*
 * A table of text cells, printed in columns, or as CSV, or as its first column. Running
 * out of memory is remembered and reported by table_print().
 *
 * CSV is for programs: its numbers are in bytes, seconds, counts and fractions, without a unit and
 * not rounded for people, and a cell "-", of which nothing is known, is empty.
 */
#ifndef SEQSYNC_CTL_TABLE_H
#define SEQSYNC_CTL_TABLE_H

#include "client/ctl/common/ctl.h"
#include "client/ctl/common/error.h"

enum {
    TABLE_RIGHT = 1 << 0, /* numbers */
    TABLE_WIDE = 1 << 1,  /* with -o wide and in CSV only */
    TABLE_TRUNC = 1 << 2, /* may be cut when the terminal is narrow */
    TABLE_SPARE = 1 << 3, /* left out if the terminal is too narrow, the leftmost first */
    TABLE_CSV_ONLY = 1 << 4,
    TABLE_NO_CSV = 1 << 5,   /* for the last columns */
    TABLE_OPTIONAL = 1 << 6, /* left out after all spare columns, the widest first */
    TABLE_BELOW = 1 << 7,    /* for the last column: the default format wraps it below its row */
};

enum table_mood {
    TABLE_PLAIN = 0,
    TABLE_GOOD,
    TABLE_DOUBTFUL,
    TABLE_BAD,
};

struct table_column {
    const char *name;
    int flags;
};

struct table;

/* @columns[count], at most 32, are borrowed for life. NULL if out of memory. */
struct table *table_new(const struct table_column *columns, uint32_t count);
struct table *table_free(struct table *table); /* accepts NULL; returns NULL */

/* Leaves out spare columns until the default format fits @width, on a terminal or not. */
void table_limit(struct table *table, size_t width);

/* Begins a row. Accepts NULL, as all up to table_print(). */
void table_row(struct table *table);

/* The next cell of the row; control characters are escaped. */
void table_cell(struct table *table, const char *format, ...) __attribute__((format(printf, 2, 3)));

/* Add to the cell that was added last, and to what is in its place in CSV. */
void table_more(struct table *table, const char *format, ...) __attribute__((format(printf, 2, 3)));
void table_plain(struct table *table, const char *format, ...)
    __attribute__((format(printf, 2, 3)));

/* Cells "1.2 MiB", "61.2k", "1.32 s" and "50%", which are plain numbers in CSV. */
void table_bytes(struct table *table, uint64_t bytes);
void table_count(struct table *table, int64_t count);
void table_duration(struct table *table, uint64_t ns);
void table_percent(struct table *table, double fraction);

/* A colour for the cell that was added last; the text says the same in words. */
void table_mood(struct table *table, enum table_mood mood);

/* Returns EX_OK, or fills @error. Accepts NULL. */
int table_print(const struct table *table, const struct ctl *ctl, struct error *error);

#endif
