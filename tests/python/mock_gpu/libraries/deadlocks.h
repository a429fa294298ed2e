// Finds ranks whose collectives wait for each other in a circle, across all communicators.
//
//     rank 0:  all_reduce(x, group=a); all_reduce(y, group=b)
//     rank 1:  all_reduce(y, group=b); all_reduce(x, group=a)
//
// NCCL may deadlock here. The mock runs a rank's collectives one after another, so it always does.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

namespace mock
{

// Returns $MOCK_GPU_FOLDER, through which the processes of a run find each other.
std::string shared_folder();
// Returns the place of this process in their table of waits.
int own_slot();

// A time in which none of this process's transfers moves.
class Stall
{
  public:
    // What this process has read of another one.
    struct Sighting {
        int slot;
        uint64_t stall;
        uint64_t polls;
    };

    ~Stall();
    // Notes that a poll has found nothing from these slots. Ends the process in a deadlock.
    void go_on(const std::string &call, const std::vector<int> &peers);
    void end();

  private:
    bool has_begun = false;
    std::vector<Sighting> suspects;
};

} // namespace mock
