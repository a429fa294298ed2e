set_property(DIRECTORY PROPERTY LABELS tsan)

seqsync_test(test_bulk_queue LABEL unit SOURCES test_bulk_queue.c LINK seqsync_net)
seqsync_test(test_bulk_table LABEL unit valgrind SOURCES test_bulk_table.c LINK seqsync_net)
seqsync_test(test_bulk LABEL unit SOURCES test_bulk.c LINK seqsync_net)
seqsync_test(test_bulk_window LABEL unit valgrind SOURCES test_bulk_window.c LINK seqsync_net)
seqsync_test(test_io_threads LABEL unit SOURCES test_io_threads.c LINK seqsync_net)
seqsync_test(test_zsock LABEL unit SOURCES test_zsock.c LINK seqsync_net)
seqsync_test(test_curve LABEL unit SOURCES test_curve.c LINK seqsync_net)
seqsync_test(test_worker_port LABEL unit SOURCES test_worker_port.c test_worker_port_fixture.c LINK seqsync_net)
seqsync_test(test_worker_port_hostile LABEL unit
    SOURCES test_worker_port_hostile.c test_worker_port_fixture.c LINK seqsync_net)
seqsync_test(test_peer_port LABEL unit
    SOURCES test_peer_port.c test_peer_port_fixture.c LINK seqsync_net seqsync_test_support)
target_link_options(test_peer_port PRIVATE -Wl,--wrap=zmq_socket,--wrap=zmq_connect)
seqsync_test(test_peer_port_hostile LABEL unit
    SOURCES test_peer_port_hostile.c test_peer_port_fixture.c LINK seqsync_net seqsync_test_support)
target_link_options(test_peer_port_hostile PRIVATE -Wl,--wrap=zmq_connect)
seqsync_test(test_peer_port_names LABEL unit
    SOURCES test_peer_port_names.c test_peer_port_fixture.c LINK seqsync_net seqsync_test_support)
seqsync_test(test_peer_window LABEL unit SOURCES test_peer_window.c LINK seqsync_net)
seqsync_test(test_admin_port LABEL unit SOURCES test_admin_port.c LINK seqsync_net)
seqsync_test(test_peer_port_stall LABEL unit
    SOURCES test_peer_port_stall.c test_peer_port_fixture.c LINK seqsync_net seqsync_test_support)
seqsync_test(test_worker_port_stall LABEL unit
    SOURCES test_worker_port_stall.c test_worker_port_fixture.c LINK seqsync_net)
target_link_options(test_worker_port_stall PRIVATE -Wl,--wrap=sendmsg)
seqsync_test(test_link_meter LABEL unit SOURCES test_link_meter.c LINK seqsync_net)
seqsync_test(test_record LABEL unit SOURCES test_record.c LINK seqsync_net seqsync_test_support)
seqsync_test(test_frame_limit LABEL unit SOURCES test_frame_limit.c LINK seqsync_net seqsync_test_support)
add_dependencies(test_frame_limit seqsyncd seqctl)
