#include "client/ctl/plan/plan_image.h"

#include <errno.h>
#ifndef SEQSYNC_WITHOUT_PNG
#include <png.h>
#endif
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define IMAGE_CELLS 512
#define CELL_NOBODY UINT16_MAX

/* Cells of a square, [size * size] by rows. */
struct cells {
    uint16_t *ranks;
    uint32_t size;
    int64_t tokens; /* of a side */
};

static uint32_t cell_of(const struct cells *cells, int64_t token)
{
    return (uint32_t)(token * cells->size / cells->tokens);
}

/* The token in the middle of a cell. */
static int64_t middle_of(const struct cells *cells, uint32_t cell)
{
    return (2 * (int64_t)cell + 1) * cells->tokens / (2 * (int64_t)cells->size);
}

static void paint_tile(struct cells *cells, const struct seqsync_tile *tile, uint32_t rank)
{
    const uint32_t q_last = cell_of(cells, tile->q_first + tile->q_count - 1);
    const uint32_t k_last = cell_of(cells, tile->k_first + tile->k_count - 1);

    for (uint32_t y = cell_of(cells, tile->q_first); y <= q_last; y++) {
        for (uint32_t x = cell_of(cells, tile->k_first); x <= k_last; x++) {
            const int64_t distance = middle_of(cells, x) - middle_of(cells, y);
            const int64_t slack = cells->tokens / cells->size / 2;
            if (distance + slack >= tile->band_low &&
                (tile->band_high > INT64_MAX - slack || distance <= tile->band_high + slack)) {
                cells->ranks[(size_t)y * cells->size + x] = (uint16_t)rank;
            }
        }
    }
}

static bool cells_init(struct cells *ret, const struct plan *plan, uint32_t size)
{
    const struct plan_space *space = &plan->spaces[SEQSYNC_SPACE_TOKENS];
    const int64_t tokens = space->total;

    *ret = (struct cells){.size = tokens < size ? (uint32_t)tokens : size, .tokens = tokens};
    const size_t count = (size_t)ret->size * ret->size;
    ret->ranks = malloc(count * sizeof(*ret->ranks));
    if (!ret->ranks) {
        return false;
    }
    memset(ret->ranks, 0xff, count * sizeof(*ret->ranks));
    for (uint32_t r = 0; r < plan->rank_count; r++) {
        for (uint32_t t = 0; t < space->parts[r].tile_count; t++) {
            paint_tile(ret, &space->parts[r].tiles[t], r);
        }
    }
    return true;
}

/* Neighbouring ranks get colours that are far apart: a step of the golden angle around the wheel.
 */
static uint32_t colour_of(uint32_t rank)
{
    const uint32_t hue = rank * 949 % 1536; /* six sides of 256 */
    const uint32_t side = hue / 256, rise = hue % 256, fall = 255 - rise;
    static const uint8_t order[6][3] = {{2, 1, 0}, {3, 2, 0}, {0, 2, 1},
                                        {0, 3, 2}, {1, 0, 2}, {2, 0, 3}};
    const uint32_t values[4] = {0, rise, 255, fall};
    uint32_t rgb = 0;

    for (int i = 0; i < 3; i++) {
        /* Not too dark, so that nothing looks like nothing. */
        rgb = rgb << 8 | (55 + values[order[side][i]] * 200 / 255);
    }
    return rgb;
}

static int out_of_memory(struct error *error)
{
    return error_set(error, EX_OSERR, "NO_MEMORY", "out of memory for the picture");
}

int plan_image_print(const struct ctl *ctl, const struct plan *plan, uint32_t columns,
                     struct error *error)
{
    static const char letters[] = "0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    struct cells cells;

    if (!cells_init(&cells, plan, columns > 8 ? columns / 2 - 2 : 2)) {
        return out_of_memory(error);
    }
    fprintf(ctl->out, "\nqueries downwards, keys to the right, by the rank that computes:\n");
    for (uint32_t y = 0; y < cells.size; y++) {
        for (uint32_t x = 0; x < cells.size; x++) {
            const uint16_t rank = cells.ranks[(size_t)y * cells.size + x];
            const char letter = rank == CELL_NOBODY ? ' ' : letters[rank % (sizeof(letters) - 1)];
            if (ctl->colour && rank != CELL_NOBODY) {
                const uint32_t rgb = colour_of(rank);
                fprintf(ctl->out, "\033[48;2;%u;%u;%um\033[30m%c%c\033[0m", rgb >> 16,
                        rgb >> 8 & 255, rgb & 255, letter, letter);
            } else {
                fprintf(ctl->out, "%c%c", letter, letter);
            }
        }
        fputc('\n', ctl->out);
    }
    free(cells.ranks);
    return EX_OK;
}

/* ---- files: the map, and beside it which colour is which rank ---- */

#define LABEL_WIDTH 36
#define LABEL_HEIGHT 12

/* In pixels. */
struct sheet {
    uint32_t scale; /* of a cell */
    uint32_t map;   /* a side of the map */
    uint32_t rows;  /* of labels, in each column */
    uint32_t width;
    uint32_t rank_count;
};

static struct sheet sheet_of(const struct cells *cells, uint32_t rank_count)
{
    struct sheet sheet = {.scale = IMAGE_CELLS / cells->size, .rank_count = rank_count};

    sheet.map = sheet.scale * cells->size;
    sheet.rows = sheet.map / LABEL_HEIGHT;
    sheet.width = sheet.map + (rank_count + sheet.rows - 1) / sheet.rows * LABEL_WIDTH;
    return sheet;
}

static uint32_t label_x(const struct sheet *sheet, uint32_t rank)
{
    return sheet->map + rank / sheet->rows * LABEL_WIDTH;
}

static uint32_t label_y(const struct sheet *sheet, uint32_t rank)
{
    return rank % sheet->rows * LABEL_HEIGHT;
}

#ifndef SEQSYNC_WITHOUT_PNG

static void fill(uint8_t *pixels, const struct sheet *sheet, uint32_t x, uint32_t y, uint32_t width,
                 uint32_t height, uint32_t rgb)
{
    for (uint32_t row = y; row < y + height; row++) {
        for (uint32_t column = x; column < x + width; column++) {
            uint8_t *pixel = &pixels[3 * ((size_t)row * sheet->width + column)];
            pixel[0] = (uint8_t)(rgb >> 16);
            pixel[1] = (uint8_t)(rgb >> 8);
            pixel[2] = (uint8_t)rgb;
        }
    }
}

static void draw_label(uint8_t *pixels, const struct sheet *sheet, uint32_t rank)
{
    /* Three by five dots each, from the top left. */
    static const uint16_t digits[] = {0x7b6f, 0x2c97, 0x73e7, 0x73cf, 0x5bc9,
                                      0x79cf, 0x79ef, 0x7249, 0x7bef, 0x7bcf};
    const uint32_t x = label_x(sheet, rank), y = label_y(sheet, rank);
    char text[16];

    fill(pixels, sheet, x, y, LABEL_WIDTH, LABEL_HEIGHT, colour_of(rank));
    snprintf(text, sizeof(text), "%u", rank);
    for (uint32_t i = 0; text[i]; i++) {
        for (uint32_t dot = 0; dot < 15; dot++) {
            if (digits[text[i] - '0'] >> (14 - dot) & 1) {
                fill(pixels, sheet, x + 2 + 8 * i + 2 * (dot % 3), y + 1 + 2 * (dot / 3), 2, 2, 0);
            }
        }
    }
}

static bool write_png(const struct cells *cells, const struct sheet *sheet, const char *path)
{
    png_image image = {.version = PNG_IMAGE_VERSION,
                       .width = sheet->width,
                       .height = sheet->map,
                       .format = PNG_FORMAT_RGB};
    const size_t size = (size_t)sheet->width * sheet->map * 3;
    uint8_t *pixels = malloc(size);

    if (!pixels) {
        errno = ENOMEM;
        return false;
    }
    memset(pixels, 0xff, size);
    for (uint32_t i = 0; i < cells->size * cells->size; i++) {
        if (cells->ranks[i] != CELL_NOBODY) {
            fill(pixels, sheet, i % cells->size * sheet->scale, i / cells->size * sheet->scale,
                 sheet->scale, sheet->scale, colour_of(cells->ranks[i]));
        }
    }
    for (uint32_t rank = 0; rank < sheet->rank_count; rank++) {
        draw_label(pixels, sheet, rank);
    }
    errno = 0;
    const bool is_written = png_image_write_to_file(&image, path, 0, pixels, 0, NULL) != 0;
    free(pixels);
    return is_written;
}

#endif

static bool write_svg(const struct cells *cells, const struct sheet *sheet, const char *path)
{
    FILE *file = fopen(path, "we");

    if (!file) {
        return false;
    }
    fprintf(file,
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 %u %u\" "
            "shape-rendering=\"crispEdges\" font-size=\"10\">\n",
            sheet->width, sheet->map);
    for (uint32_t y = 0; y < cells->size; y++) {
        const uint16_t *row = &cells->ranks[(size_t)y * cells->size];
        for (uint32_t x = 0; x < cells->size;) {
            const uint32_t first = x;
            while (x < cells->size && row[x] == row[first]) {
                x++;
            }
            if (row[first] != CELL_NOBODY) {
                fprintf(file,
                        "<rect x=\"%u\" y=\"%u\" width=\"%u\" height=\"%u\" fill=\"#%06x\"/>\n",
                        first * sheet->scale, y * sheet->scale, (x - first) * sheet->scale,
                        sheet->scale, colour_of(row[first]));
            }
        }
    }
    for (uint32_t rank = 0; rank < sheet->rank_count; rank++) {
        const uint32_t x = label_x(sheet, rank), y = label_y(sheet, rank);
        fprintf(file,
                "<rect x=\"%u\" y=\"%u\" width=\"%d\" height=\"%d\" fill=\"#%06x\"/>"
                "<text x=\"%u\" y=\"%u\">%u</text>\n",
                x, y, LABEL_WIDTH, LABEL_HEIGHT, colour_of(rank), x + 2, y + 10, rank);
    }
    fprintf(file, "</svg>\n");
    const bool is_written = !ferror(file);
    return fclose(file) == 0 && is_written;
}

int plan_image_write(const struct plan *plan, const char *path, struct error *error)
{
    const char *dot = strrchr(path, '.');
    const bool is_svg = dot && strcmp(dot, ".svg") == 0;
    struct cells cells;

    if (!is_svg && !(dot && strcmp(dot, ".png") == 0)) {
        error_set(error, EX_USAGE, "USAGE", "--image cannot be \"%s\"", path);
        return error_cause(error, "expected a name that ends in .png or .svg");
    }
    bool (*writer)(const struct cells *, const struct sheet *, const char *) = write_svg;
    if (!is_svg) {
#ifdef SEQSYNC_WITHOUT_PNG
        error_set(error, EX_CANTCREAT, "IMAGE", "cannot write %s: seqsync was built without libpng",
                  path);
        return error_hint(error, "name an .svg file, or install libpng-dev (apt) or libpng-devel "
                                 "(dnf) and build seqsync again");
#else
        writer = write_png;
#endif
    }
    if (!cells_init(&cells, plan, IMAGE_CELLS)) {
        return out_of_memory(error);
    }
    const struct sheet sheet = sheet_of(&cells, plan->rank_count);
    const bool is_written = writer(&cells, &sheet, path);
    const int number = errno;
    free(cells.ranks);
    return is_written ? EX_OK
                      : error_set(error, EX_CANTCREAT, "IMAGE", "cannot write %s: %s", path,
                                  number ? strerror(number) : "the image library refuses");
}
