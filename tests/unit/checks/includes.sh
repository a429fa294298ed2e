#!/bin/sh
# Checks the folder structure that docs/development/architecture.md describes: each source folder has a rule and
# includes only what the rule allows, no cycle runs between folders, and no folder has more than 40
# source files.
#
#     includes.sh SOURCE_TREE
set -eu
cd "$1"

# FOLDER, then the folders and headers that it may include besides its own. "x/*" is x and all below.
# Every daemon folder may include daemon/base, every client folder the public API, and every test
# folder both and tests/support.
rules='
include/seqsync
proto                   include/seqsync
proto/zmq

daemon/base
daemon/math             include/seqsync/types.h
daemon/host             include/seqsync/types.h proto/wire.h proto/duration.h proto/text_file.h
daemon/host             proto/distance.h
daemon/runtime          include/seqsync/status.h daemon/host

daemon/plan/model       include/seqsync/types.h
daemon/plan/cost        include/seqsync/types.h daemon/plan/model
daemon/plan/search      include/seqsync/types.h daemon/plan/model
daemon/plan/measure     include/seqsync/types.h daemon/plan/model
daemon/plan/validate    include/seqsync/types.h daemon/plan/model
daemon/plan/placement   include/seqsync/types.h daemon/plan/model daemon/plan/cost
daemon/plan/schedule    include/seqsync/types.h daemon/plan/model daemon/plan/placement
daemon/plan             include/seqsync/types.h daemon/plan/*

daemon/core/types       include/seqsync/types.h include/seqsync/status.h
daemon/core/state       include/seqsync/types.h include/seqsync/status.h daemon/core/types proto/allreduce.h
daemon/core/engine      include/seqsync/types.h include/seqsync/status.h daemon/core/*
daemon/cluster          daemon/core/types/message.h
daemon/cluster/etcd     daemon/core/types/engine.h daemon/host daemon/runtime

daemon/net/zmq          include/seqsync daemon/runtime daemon/host proto/bytes.h proto/wire.h proto/zmq
daemon/net/control      include/seqsync daemon/runtime daemon/host daemon/net/zmq proto proto/zmq daemon/math
daemon/net/data         include/seqsync daemon/runtime daemon/host daemon/net/zmq proto proto/zmq daemon/math
daemon/net/admin        include/seqsync daemon/runtime daemon/host daemon/net/zmq proto
daemon/net/metrics      daemon/runtime daemon/host
daemon/net/worker       include/seqsync daemon/runtime daemon/host daemon/net/zmq/endpoint.h proto

daemon/job/state        include/seqsync proto daemon/runtime daemon/host daemon/math daemon/net/data
daemon/job/state        daemon/core/types daemon/core/state daemon/plan/*
daemon/job/step         include/seqsync proto daemon/runtime daemon/math daemon/net/data
daemon/job/step         daemon/job/state
daemon/job/collective   include/seqsync proto daemon/math daemon/core/* daemon/job/state daemon/job/step
daemon/job/collective   daemon/net/data/bulk_message.h
daemon/job/planning     include/seqsync daemon/plan/* daemon/job/state daemon/job/step
daemon/job/planning     daemon/job/collective
daemon/job              include/seqsync daemon/host daemon/plan daemon/job/*

daemon/driver           include/seqsync proto daemon/*
daemon                  include/seqsync proto/zmq daemon/driver daemon/net/zmq daemon/runtime daemon/host

client
client/lib/intranode    proto
client/lib              proto client/lib/intranode
client/lib/example
client/attention        client/lib/sized.h

client/ctl/common       client proto proto/zmq
client/ctl/query        client/ctl/common proto
client/ctl/run          client/ctl/common proto
client/ctl/doctor       client/ctl/common client/ctl/run proto
client/ctl/bench        client/ctl/common client/ctl/run client/lib/environment.h
client/ctl/plan         client/ctl/common proto/text_file.h daemon/plan/planner.h daemon/plan/strategy.h
client/ctl/plan         daemon/plan/travel.h daemon/plan/model/plan.h daemon/plan/cost
client/ctl/plan         daemon/plan/placement/deal.h daemon/plan/validate/validator.h proto/batch.h
client/ctl/plan         proto/distance.h
client/ctl              client/ctl/* proto/distance.h
client/bench            client client/ctl/common

client/trainer/kernels
client/trainer/model    client/trainer/kernels
client/trainer/learn    client/trainer/model client/trainer/kernels
client/trainer/data     client/trainer/model proto/text_file.h
client/trainer/output   client/trainer/model client/trainer/learn proto/text_file.h
client/trainer          client client/trainer/* proto/text_file.h

tests/unit/base
tests/unit/math         daemon/math
tests/unit/host         daemon/host
tests/unit/runtime      daemon/runtime
tests/unit/proto        proto daemon/plan/* tests/unit/plan
tests/unit/plan         proto daemon/plan/*
tests/unit/core         daemon/core/* daemon/cluster
tests/unit/net          proto proto/zmq daemon/net/* daemon/runtime daemon/host daemon/math
tests/unit/job          proto daemon/job/* daemon/plan/*
tests/unit/driver       daemon/* tests/unit/net
tests/unit/lib          proto client/lib/* daemon/core/* daemon/plan/* daemon/math tests/unit/plan
tests/unit/attention    client/attention tests/unit/lib
tests/unit/ctl          proto client/ctl/* tests/bench/bench_plan_data.h
tests/unit/trainer      client/trainer/*
tests/unit/support
tests/unit/checks       client client/trainer
'

# Prints each include between two folders as "FROM TO", for tsort, and each violation to stderr.
edges=$(find include proto daemon client tests/unit -name '*.[ch]' | sort | RULES=$rules awk '
    function folder(path) { sub(/\/[^\/]*$/, "", path); return path }
    function complain(text) { print "includes: " text > "/dev/stderr"; wrong = 1 }
    function allows(from, header,    words, i, base) {
        for (i = split(allowed[from], words, " "); i > 0; i--) {
            base = words[i]
            if (sub(/\*$/, "", base) ? index(header, base) == 1 : base == header || base == folder(header))
                return 1
        }
        return 0
    }
    BEGIN {
        for (i = split(ENVIRON["RULES"], lines, "\n"); i > 0; i--)
            if (split(lines[i], words, " "))
                allowed[words[1]] = allowed[words[1]] " " lines[i] \
                    (words[1] ~ /^(daemon|tests)/ ? " daemon/base" : "") \
                    (words[1] ~ /^(client|tests)/ ? " include/seqsync" : "") \
                    (words[1] ~ /^tests/ ? " tests/support" : "")
    }
    {
        file = $0; from = folder(file)
        if (!seen[from]++ && !(from in allowed)) complain(from " has no rule in includes.sh")
        while ((getline line < file) > 0) {
            if (line !~ /^ *# *include +("|<seqsync\/)/) continue
            split(line, words, /["<>]/)
            header = words[2] ~ /^seqsync\// ? "include/" words[2] : words[2] ~ /\// ? words[2] : from "/" words[2]
            if (!allows(from, header)) complain(file " must not include " header)
            print from, folder(header)
        }
        close(file)
    }
    END {
        for (from in allowed) if (!(from in seen)) complain(from " has a rule but no source file")
        exit wrong
    }')
echo "$edges" | tsort >/dev/null

find include proto daemon client tests -name '*.[ch]' -o -name '*.py' | sed 's,/[^/]*$,,' | sort | uniq -c |
    awk '$1 > 40 { print "includes: " $2 " has " $1 " source files; the limit is 40"; wrong = 1 } END { exit wrong }'
