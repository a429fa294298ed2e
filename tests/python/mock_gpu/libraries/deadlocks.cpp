#include "deadlocks.h"

#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <bitset>
#include <cstdio>
#include <cstdlib>

#include "mock.h"

namespace mock
{
namespace
{
constexpr int SLOTS = 1024;

struct Slot {
    std::atomic<uint64_t> stall; // counts the starts and ends of stalls, so it is odd during one
    std::atomic<uint64_t> polls; // that have found nothing
    std::bitset<SLOTS> peers;    // for which the process waits
    int rank;
    char call[128];
};

struct Table {
    std::atomic<int> processes;
    Slot slots[SLOTS];
};

Table &table()
{
    static Table *shared = [] {
        const std::string path = shared_folder() + "/waits";
        const int file = open(path.c_str(), O_RDWR | O_CREAT | O_CLOEXEC, 0600);
        void *start = MAP_FAILED;
        if (file >= 0 && !ftruncate(file, sizeof(Table)))
            start = mmap(nullptr, sizeof(Table), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
        if (start == MAP_FAILED)
            die("cannot map " + path);
        close(file);
        return (Table *)start;
    }();
    return *shared;
}

// Extends `path`, in which each process waits for the next, until the last waits for the first.
bool find_circle(std::vector<Stall::Sighting> &path, int next, std::bitset<SLOTS> &visited)
{
    const Slot &slot = table().slots[next];
    const Stall::Sighting sighting{next, slot.stall, slot.polls};
    if (visited[next] || sighting.stall % 2 == 0)
        return false;
    visited[next] = true;
    path.push_back(sighting);
    if (slot.peers[path.front().slot])
        return true;
    for (int peer = 0; peer < SLOTS; peer++)
        if (slot.peers[peer] && find_circle(path, peer, visited))
            return true;
    path.pop_back();
    return false;
}

bool is_still_stalled(const Stall::Sighting &sighting)
{
    return table().slots[sighting.slot].stall == sighting.stall;
}

// The first poll that ends after a sighting may have begun before it.
bool has_polled_again(const Stall::Sighting &sighting)
{
    return table().slots[sighting.slot].polls >= sighting.polls + 2;
}

std::string describe(const std::vector<Stall::Sighting> &circle)
{
    std::string text;
    for (const Stall::Sighting &each : circle) {
        const Slot &slot = table().slots[each.slot];
        text += (text.empty() ? "rank " : "; rank ") + std::to_string(slot.rank) + " is in ";
        text += slot.call;
    }
    return text;
}
} // namespace

std::string shared_folder()
{
    const char *folder = getenv("MOCK_GPU_FOLDER");
    if (!folder)
        die("MOCK_GPU_FOLDER is not set; start the program with mock_gpu/run");
    return folder;
}

// The first call comes from the thread that creates a communicator. The thread that runs the
// collectives must not read the environment, since getenv() can crash beside Python's setenv().
int own_slot()
{
    static const int own = [] {
        const int slot = table().processes++ % SLOTS;
        table().slots[slot].rank = own_rank();
        return slot;
    }();
    return own;
}

Stall::~Stall()
{
    end();
}

void Stall::end()
{
    if (has_begun)
        table().slots[own_slot()].stall++;
    has_begun = false;
    suspects.clear();
}

void Stall::go_on(const std::string &call, const std::vector<int> &peers)
{
    Slot &own = table().slots[own_slot()];
    if (!has_begun) {
        snprintf(own.call, sizeof own.call, "%s", call.c_str());
        own.peers.reset();
        for (int peer : peers)
            own.peers.set(peer);
        own.stall++;
        has_begun = true;
    }
    own.polls++;

    // A process may only have missed its turn on the CPU. A circle is a deadlock once each of its
    // members has looked for messages again, and has found none.
    if (suspects.empty() || !std::all_of(suspects.begin(), suspects.end(), is_still_stalled)) {
        std::bitset<SLOTS> visited;
        suspects.clear();
        find_circle(suspects, own_slot(), visited);
    } else if (std::all_of(suspects.begin(), suspects.end(), has_polled_again) &&
               std::all_of(suspects.begin(), suspects.end(), is_still_stalled)) {
        die("NCCL could deadlock, as the ranks' orders differ: " + describe(suspects));
    }
}

} // namespace mock
