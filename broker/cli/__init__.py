"""The `raftmq` command.

    raftmq node          run one node of a cluster
    raftmq node verify   name the damaged records of a stopped node (also: repair, compact, recover)
    raftmq dev           run a whole cluster on this machine
    raftmq status        show the state of a node and its shards
    raftmq top           show the state of the cluster live, with rates and the busiest queues
    raftmq doctor        measure the cluster, and say what to change
    raftmq bench         measure how fast the cluster takes and delivers messages
    raftmq queue         list and change queues, and the messages in them
    raftmq key           give a key of a queue a weight, limits or a hold
    raftmq publish       publish a message
    raftmq get           take messages out of a queue
    raftmq message       show and change single messages
    raftmq task          search the history of Celery's tasks; show, send, revoke or repeat tasks
    raftmq worker        list the workers that went away, with the tasks that they lost
    raftmq deploy        mark and list the deploys of an application
    raftmq schedule      list the periodic tasks, and the tasks with an ETA
    raftmq session       list the connected programs and what they hold, or end a session
    raftmq exchange      list and change exchanges and bindings
    raftmq lock          list the holders and the waiters of locks, or break a lock
    raftmq cache         list caches and their copies, or empty a cache
    raftmq policy        set rules for queues and exchanges by patterns of their names
    raftmq definitions   save queues, exchanges, policies, limits and users to a file, or load it
    raftmq user          list and change users and their roles
    raftmq security      switch logins on or off, and list the clients that are not ready
    raftmq cluster       list and change the nodes and the limits
    raftmq context       save names for clusters, and switch between them
    raftmq backup        copy a running cluster into one file, or check such a file
    raftmq restore       create a new cluster from a backup
    raftmq manual        show the pages and files that belong to this version
    raftmq completion    print the script that completes commands in a shell
    raftmq demo          kill a leader while an application runs

A setting comes from the first of these that has it: the command line, environment variables that
begin with RAFTMQ_, a file `.env` in the working directory, the defaults.
"""

from broker.cli.environment import ENV_FILE, load_env_file
from broker.cli.root import cli, main
from broker.cli.settings.names import PREFIX as ENV_PREFIX

__all__ = ["ENV_FILE", "ENV_PREFIX", "cli", "load_env_file", "main"]
