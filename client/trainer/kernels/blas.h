/*
 * OpenBLAS chooses its kernels by processor model. A version that does not know the model falls
 * back to SSE3 ("Prescott"), which is about four times slower than AVX2.
 */
#ifndef SEQSYNC_TRAINER_KERNELS_BLAS_H
#define SEQSYNC_TRAINER_KERNELS_BLAS_H

/*
 * If OpenBLAS has fallen back on a processor with AVX2, makes it choose again by the processor's
 * features; prints a warning if it cannot. A choice made with OPENBLAS_CORETYPE stays. Call it
 * before the first product, while no other thread uses OpenBLAS or the environment.
 */
void blas_avoid_fallback(void);

#endif
