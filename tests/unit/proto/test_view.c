/* Views: what they measure, and copies against one loop over all elements. */
#include "proto/view.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <stdlib.h>
#include <string.h>

#define ROOM 4096

static size_t place_of(const struct seqsync_view *view, uint64_t n)
{
    const uint64_t inner = (uint64_t)view->count[2], middle = (uint64_t)view->count[1];

    return (size_t)view->offset + (size_t)(n / inner / middle) * (size_t)view->stride[0] +
           (size_t)(n / inner % middle) * (size_t)view->stride[1] +
           (size_t)(n % inner) * (size_t)view->stride[2];
}

static uint64_t elements_of(const struct seqsync_view *view)
{
    uint64_t count = 0, end = 0;

    assert_true(view_measure(view, &count, &end));
    assert_true(end <= ROOM);
    return count;
}

/* 24 elements each, and not one twice. */
static const struct seqsync_view views[] = {
    {0, {1, 1, 24}, {0, 0, 1}},   {7, {2, 3, 4}, {12, 4, 1}}, {3, {2, 3, 4}, {100, 20, 1}},
    {0, {2, 3, 4}, {1, 2, 6}},    {5, {24, 1, 1}, {9, 0, 0}}, {11, {1, 24, 1}, {0, 2, 5}},
    {1, {4, 1, 6}, {50, 999, 7}}, {64, {3, 4, 2}, {8, 2, 1}}, {0, {6, 2, 2}, {4, 1, 100}},
};
#define VIEWS (sizeof(views) / sizeof(views[0]))

static void any_view_is_copied_to_any_other_from_any_element_on(void **state)
{
    static const size_t sizes[] = {2, 4, 8};
    static uint8_t from[ROOM * 8], to[ROOM * 8], wanted[ROOM * 8];

    (void)state;
    for (size_t i = 0; i < sizeof(from); i++) {
        from[i] = (uint8_t)(i * 37 + i / 251);
    }
    for (size_t pair = 0; pair < VIEWS * VIEWS * 3; pair++) {
        const struct seqsync_view *a = &views[pair / 3 / VIEWS], *b = &views[pair / 3 % VIEWS];
        const size_t size = sizes[pair % 3];
        assert_int_equal(elements_of(a), 24);
        for (uint64_t first = 0; first <= 24; first += 5) {
            const uint64_t count = first + 7 < 24 ? 7 : 24 - first;
            memset(to, 0xee, sizeof(to));
            memset(wanted, 0xee, sizeof(wanted));
            for (uint64_t n = first; n < first + count; n++) {
                memcpy(wanted + place_of(b, n) * size, from + place_of(a, n) * size, size);
            }
            view_copy(to, b, from, a, size, first, count);
            assert_memory_equal(to, wanted, sizeof(to));
            /* The same by way of a packed array. */
            uint8_t packed[7 * 8];
            memset(to, 0xee, sizeof(to));
            view_pack(packed, from, a, size, first, count);
            view_unpack(to, b, packed, size, first, count);
            assert_memory_equal(to, wanted, sizeof(to));
        }
    }
}

static void what_is_negative_or_overflows_is_no_view(void **state)
{
    static const struct seqsync_view bad[] = {
        {-1, {1, 1, 1}, {0, 0, 1}},        {0, {1, 1, -1}, {0, 0, 1}},
        {0, {1, 1, 1}, {0, 0, -1}},        {INT64_MAX, {1, 1, 1}, {0, 0, 1}},
        {1, {1, 1, INT64_MAX}, {0, 0, 1}}, {0, {INT64_MAX, 1, 2}, {0, 0, 0}},
        {0, {1, 3, 1}, {0, INT64_MAX, 1}}, {INT64_MAX - 4, {1, 2, 1}, {0, 5, 1}},
    };
    uint64_t count, end;

    (void)state;
    for (size_t i = 0; i < sizeof(bad) / sizeof(bad[0]); i++) {
        assert_false(view_measure(&bad[i], &count, &end));
    }
}

static void a_view_ends_behind_its_last_element(void **state)
{
    const struct seqsync_view none = {5, {3, 0, 9}, {1, 1, INT64_MAX}};
    uint64_t count = 1, end = 1;

    (void)state;
    assert_true(view_measure(&none, &count, &end));
    assert_int_equal(count, 0);
    assert_int_equal(end, 0);
    assert_true(view_measure(&views[2], &count, &end));
    assert_int_equal(end, 3 + 100 + 40 + 3 + 1);
}

static void a_range_is_told_from_what_has_gaps(void **state)
{
    const struct seqsync_view nested = {9, {2, 3, 4}, {12, 4, 1}};
    const struct seqsync_view gaps = {0, {1, 2, 4}, {0, 5, 1}};
    const struct seqsync_view one = {0, {1, 1, 1}, {0, 0, 77}};

    (void)state;
    assert_true(view_is_range(&nested));
    assert_true(view_is_range(&one));
    assert_false(view_is_range(&gaps));
}

static void elements_that_are_named_twice_are_seen(void **state)
{
    static const struct seqsync_view twice[] = {
        {0, {1, 1, 2}, {0, 0, 0}},
        {0, {1, 2, 4}, {0, 3, 1}},
        {0, {2, 1, 4}, {0, 0, 1}},
        {0, {2, 2, 2}, {3, 2, 1}},
    };

    (void)state;
    for (size_t i = 0; i < sizeof(twice) / sizeof(twice[0]); i++) {
        assert_false(view_is_distinct(&twice[i]));
    }
    for (size_t i = 0; i < VIEWS; i++) {
        assert_true(view_is_distinct(&views[i]));
    }
}

/* The parts of an array that is cut along any axis, unevenly, in any order. */
static void views_along_an_axis_are_apart_unless_their_entries_meet(void **state)
{
    static const struct seqsync_view axes[][3] = {
        {{16, {1, 1, 24}, {0, 0, 1}}, {0, {1, 1, 16}, {0, 0, 1}}, {3, {0, 1, 9}, {0, 0, 1}}},
        {{4, {1, 5, 6}, {0, 12, 1}}, {0, {1, 5, 4}, {0, 12, 1}}, {10, {1, 5, 2}, {0, 12, 1}}},
        {{2, {7, 5, 3}, {90, 6, 1}}, {0, {7, 5, 2}, {90, 6, 1}}, {5, {2, 5, 1}, {90, 6, 1}}},
    };

    (void)state;
    for (size_t i = 0; i < sizeof(axes) / sizeof(axes[0]); i++) {
        struct seqsync_view parts[3];
        assert_true(view_all_apart(memcpy(parts, axes[i], sizeof(parts)), 3));
        memcpy(parts, axes[i], sizeof(parts));
        parts[0].offset--;
        assert_false(view_all_apart(parts, 3));
    }
}

static void views_that_are_said_to_be_apart_have_no_element_in_common(void **state)
{
    enum { PARTS = 3, TRIES = 100000 };
    unsigned int seed = 1, interleaved = 0;

    (void)state;
    for (int try = 0; try < TRIES; try++) {
        struct seqsync_view parts[PARTS];
        int owners[256] = {0}, last = 0, changes = 0;
        bool common = false;
        for (int p = 0; p < PARTS; p++) {
            struct seqsync_view *v = &parts[p];
            *v = (struct seqsync_view){rand_r(&seed) % 30,
                                       {1 + rand_r(&seed) % 3, rand_r(&seed) % 3, 1 + try % 2},
                                       {24 - try % 5 * (rand_r(&seed) % 2), 4 + try % 3, 1}};
            for (int64_t n = 0; n < v->count[0] * v->count[1] * v->count[2]; n++) {
                int *owner =
                    &owners[v->offset + n / v->count[2] / v->count[1] * v->stride[0] +
                            n / v->count[2] % v->count[1] * v->stride[1] + n % v->count[2]];
                common |= *owner != 0 && *owner != p + 1;
                *owner = p + 1;
            }
        }
        for (size_t at = 0; at < sizeof(owners) / sizeof(owners[0]); at++) {
            changes += owners[at] != 0 && owners[at] != last;
            last = owners[at] != 0 ? owners[at] : last;
        }
        if (view_all_apart(parts, PARTS)) {
            assert_false(common);
            interleaved += changes > PARTS;
        }
    }
    assert_true(interleaved > TRIES / 100);
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(any_view_is_copied_to_any_other_from_any_element_on),
        cmocka_unit_test(what_is_negative_or_overflows_is_no_view),
        cmocka_unit_test(a_view_ends_behind_its_last_element),
        cmocka_unit_test(a_range_is_told_from_what_has_gaps),
        cmocka_unit_test(elements_that_are_named_twice_are_seen),
        cmocka_unit_test(views_along_an_axis_are_apart_unless_their_entries_meet),
        cmocka_unit_test(views_that_are_said_to_be_apart_have_no_element_in_common),
    };

    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests_name("view", tests, NULL, NULL);
}
