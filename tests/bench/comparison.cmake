set(here ${CMAKE_CURRENT_LIST_DIR}/comparison)
seqsync_program(reduce_worker SOURCES ${here}/reduce_worker.c ${here}/channel.c LINK seqsync m)
seqsync_program(exchange_worker SOURCES ${here}/exchange_worker.c ${here}/channel.c LINK seqsync m)
seqsync_program(limit_worker SOURCES ${here}/limit_worker.c ${here}/channel.c LINK Threads::Threads m)
seqsync_program(tcp_worker SOURCES ${here}/tcp_worker.c ${here}/channel.c LINK Threads::Threads m)
# A source goes before what a library has of the same names.
seqsync_program(unchecked_seqsyncd SOURCES ${CMAKE_SOURCE_DIR}/daemon/main.c ${here}/no_checksum.c
    LINK seqsync_setup)
