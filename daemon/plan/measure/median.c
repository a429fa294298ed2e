#include "daemon/plan/measure/median.h"

/* Hoare's selection. */
double median_select(double *values, uint32_t count, uint32_t at)
{
    int32_t from = 0, to = (int32_t)count - 1;
    const int32_t wanted = (int32_t)at;

    while (from < to) {
        const double pivot = values[wanted];
        int32_t low = from, high = to;
        while (low <= high) {
            while (values[low] < pivot) {
                low++;
            }
            while (values[high] > pivot) {
                high--;
            }
            if (low <= high) {
                const double value = values[low];
                values[low++] = values[high];
                values[high--] = value;
            }
        }
        from = high < wanted ? low : from;
        to = wanted < low ? high : to;
    }
    return values[wanted];
}

double median_of(double *values, uint32_t count)
{
    const double low = median_select(values, count, (count - 1) / 2);

    return count % 2 != 0 ? low : (low + median_select(values, count, count / 2)) / 2;
}
