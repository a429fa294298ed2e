// How the messages of NCCL travel between local processes: through Unix sockets.
#pragma once

#include <atomic>
#include <cstdint>
#include <string>
#include <vector>

namespace mock
{

// What the members of a communicator tell each other when they connect.
struct Member {
    int index; // in the communicator
    int rank;  // in the whole run
    int node;
    int gpu;  // in the node
    int slot; // in the table of waits
};

// Each direction between two members has a socket. That includes a member and itself.
struct Links {
    std::vector<Member> members;
    std::vector<int> to;
    std::vector<int> from;
    std::atomic<bool> is_aborted{false};

    // Collective. Returns false if a member has not come in time.
    bool connect(uint64_t communicator, int index, int size, int device);
    void close();
};

// One side of a message.
struct Transfer {
    Links *links;
    int peer; // its index
    bool is_send;
    char *start; // on the host
    size_t bytes;
    std::string call; // which must be the same on the other side
};

// Returns once all have ended or are aborted. A send ends only if its receive has been posted.
// Ends the process if the calls of two sides differ, or if ranks wait for each other in a circle.
void transfer(const std::vector<Transfer> &transfers);

} // namespace mock
