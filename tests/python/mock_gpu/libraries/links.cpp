#include "links.h"

#include <fcntl.h>
#include <poll.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <cerrno>
#include <cstdio>
#include <cstring>
#include <set>

#include "deadlocks.h"
#include "mock.h"

namespace mock
{
namespace
{
constexpr int CONNECT_MILLISECONDS = 600000;
constexpr int RETRY_MILLISECONDS = 5;
constexpr int POLL_MILLISECONDS = 100;

sockaddr_un address_of(uint64_t communicator, int index)
{
    sockaddr_un address{AF_UNIX, {}};
    snprintf(address.sun_path, sizeof address.sun_path, "%s/%lx.%d", shared_folder().c_str(),
             communicator, index);
    return address;
}

int new_socket()
{
    return socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
}

bool connect_in_time(int socket, const sockaddr_un &address)
{
    for (int waited = 0; waited < CONNECT_MILLISECONDS; waited += RETRY_MILLISECONDS) {
        if (!connect(socket, (const sockaddr *)&address, sizeof address))
            return true;
        usleep(1000 * RETRY_MILLISECONDS); // the peer has not bound its socket yet
    }
    return false;
}

int accept_in_time(int server)
{
    pollfd waiting{server, POLLIN, 0};
    int ready = 0;
    do
        ready = ::poll(&waiting, 1, CONNECT_MILLISECONDS);
    while (ready < 0 && errno == EINTR);
    return ready > 0 ? accept4(server, nullptr, nullptr, SOCK_CLOEXEC) : -1;
}

struct Header {
    char call[127];
    bool is_clear; // no bytes follow, since all are zero
};

// A transfer under way. Both sides send a header and read the other's. Then the bytes move.
class Progress
{
  public:
    explicit Progress(const Transfer &transfer) : transfer(transfer)
    {
        snprintf(own.call, sizeof own.call, "%s", transfer.call.c_str());
        own.is_clear = transfer.is_send && is_clear(transfer.start, transfer.bytes);
    }

    bool is_done() const
    {
        return stage == DONE || transfer.links->is_aborted;
    }

    int socket() const
    {
        return (transfer.is_send ? transfer.links->to : transfer.links->from)[transfer.peer];
    }

    // As on NVLink, a lost peer means a hang and no error.
    pollfd awaited() const
    {
        return {is_peer_lost ? -1 : socket(), (short)(is_writing() ? POLLOUT : POLLIN), 0};
    }

    const Member &peer() const
    {
        return transfer.links->members[transfer.peer];
    }

    // Moves what can move without waiting. Returns whether anything has.
    bool advance()
    {
        bool has_moved = false;
        while (!is_done()) {
            const auto [start, bytes] = buffer();
            if (moved == bytes) {
                next_stage();
                has_moved = true;
                continue;
            }
            const ssize_t count =
                is_writing()
                    ? send(socket(), start + moved, bytes - moved, MSG_DONTWAIT | MSG_NOSIGNAL)
                    : recv(socket(), start + moved, bytes - moved, MSG_DONTWAIT);
            if (count <= 0) {
                is_peer_lost = !count || errno != EAGAIN;
                break;
            }
            moved += count;
            has_moved = true;
        }
        return has_moved;
    }

  private:
    enum Stage { OWN_HEADER, THEIR_HEADER, BYTES, DONE };

    const Transfer &transfer;
    Header own{};
    Header theirs{};
    Stage stage = OWN_HEADER;
    size_t moved = 0; // in this stage
    bool is_peer_lost = false;

    bool is_writing() const
    {
        return stage == OWN_HEADER || (stage == BYTES && transfer.is_send);
    }

    std::pair<char *, size_t> buffer()
    {
        if (stage != BYTES)
            return {(char *)(stage == OWN_HEADER ? &own : &theirs), sizeof(Header)};
        return {transfer.start, own.is_clear || theirs.is_clear ? 0 : transfer.bytes};
    }

    void next_stage()
    {
        if (stage == THEIR_HEADER && strcmp(own.call, theirs.call) != 0)
            die("NCCL would hang, as the calls differ: " + transfer.call + " here, and " +
                theirs.call + " on rank " + std::to_string(peer().rank));
        if (stage == THEIR_HEADER && theirs.is_clear)
            clear(transfer.start, transfer.bytes);
        stage = (Stage)(stage + 1);
        moved = 0;
    }
};
} // namespace

bool Links::connect(uint64_t communicator, int index, int size, int device)
{
    const Member self{index, own_rank(), own_node(), physical_device(device), own_slot()};
    members.resize(size);
    to.assign(size, -1);
    from.assign(size, -1);

    const sockaddr_un address = address_of(communicator, index);
    const int server = new_socket();
    bool is_ok = !bind(server, (const sockaddr *)&address, sizeof address) && !listen(server, size);
    for (int peer = 0; is_ok && peer < size; peer++) {
        to[peer] = new_socket();
        is_ok = connect_in_time(to[peer], address_of(communicator, peer)) &&
                send(to[peer], &self, sizeof self, MSG_NOSIGNAL) == sizeof self;
    }
    for (int accepted = 0; is_ok && accepted < size; accepted++) {
        const int socket = accept_in_time(server);
        Member peer;
        is_ok = recv(socket, &peer, sizeof peer, MSG_WAITALL) == sizeof peer;
        if (is_ok) {
            from[peer.index] = socket;
            members[peer.index] = peer;
        }
    }
    ::close(server);
    unlink(address.sun_path);
    return is_ok;
}

void Links::close()
{
    for (const std::vector<int> &sockets : {to, from})
        for (int socket : sockets)
            ::close(socket);
}

void transfer(const std::vector<Transfer> &transfers)
{
    std::vector<Progress> all(transfers.begin(), transfers.end());
    Stall stall;
    for (;;) {
        std::vector<pollfd> awaited;
        std::vector<int> peers;
        std::set<int> busy_sockets; // each serves one transfer at a time
        bool has_moved = false;
        for (Progress &each : all) {
            if (each.is_done() || busy_sockets.count(each.socket()))
                continue;
            has_moved |= each.advance();
            if (each.is_done())
                continue;
            busy_sockets.insert(each.socket());
            awaited.push_back(each.awaited());
            peers.push_back(each.peer().slot);
        }
        if (awaited.empty())
            return;
        if (has_moved)
            stall.end();
        if (!::poll(awaited.data(), awaited.size(), POLL_MILLISECONDS))
            stall.go_on(transfers.front().call, peers);
    }
}

} // namespace mock
