//! The longer help texts of the command line.

pub(super) const AFTER_HELP: &str = "\
Try it:
  lock-example demo

The locks are kept in a store of kv-example. Start its nodes first:
  CLUSTER=1=127.0.0.1:7101,2=127.0.0.1:7102,3=127.0.0.1:7103
  mkdir node1 node2 node3
  kv-example node --id 1 --cluster $CLUSTER --data node1 --auto    # likewise nodes 2 and 3
  lock-example run --cluster $CLUSTER --name backup -- ./backup.sh

Exit codes:
  0  success
  1  the token is old, or the demonstration has failed
  2  the command line is wrong, or a file or the store cannot be used
`lock-example run` has other exit codes: see `lock-example run --help`.";

pub(super) const RUN_HELP: &str = "\
Examples:
  lock-example run --cluster $CLUSTER --name backup -- ./backup.sh
  lock-example run --cluster $CLUSTER --name log -- lock-example append log.txt 'it is my turn'

Processes get the lock in the order in which they began to wait for it. After five seconds, a \
process says on stderr what it waits for. The command finds the \
lock's name and the fencing token in its environment, as LOCK_NAME and LOCK_TOKEN. Each token is \
greater than the tokens of all earlier holders. Pass it to the resource that the lock protects, \
and let the resource refuse smaller tokens.

The lock passes on when the command and its background processes have ended, or when this process has not renewed its lease for \
--ttl. After the end of the command, this process waits two seconds for the store to \
release the lock, or longer if the store has been slow. The lock is lost if this process is paused or cannot reach the store, if its \
lease is revoked, or if its key is deleted or overwritten. This process notices that within --ttl, \
tells the command to end (SIGTERM) and kills it after --grace. The next holder \
may be at work by then, so only the token protects the resource. On Unix, if this process is killed, so \
is the command.

This process passes signals on to the command: SIGINT and SIGTERM as they are, SIGHUP and SIGQUIT \
as SIGTERM. On Linux, these signals and the loss of the lock reach all processes that the command \
has started, except daemons, which have a session of their own. If a signal ends only the command \
itself, the others are told to end. Those that still \
run --grace after the end of the command are killed. SIGUSR1 and SIGUSR2 reach only the command \
itself. A signal that arrives while this process waits for the lock \
ends the wait.

At a terminal, the command can read from the terminal. The terminal sends Ctrl-C to the command \
directly, so in the foreground this process passes no SIGINT or SIGQUIT on. Ctrl-Z stops the \
command and this process, and `fg` or `bg` continues them. The lease is not renewed meanwhile. So \
if they stay stopped for half of --ttl or longer, the command is told to end before the lease \
expires. Without a terminal, the command runs in its own process group.

Exit codes:
  the exit code of the command, or 128 plus the number of the signal that ended it
  2    the command line is wrong; nothing was started
  123  the lock was lost before the command was seen to end, or the command was suspended for too long; the command was told to end if it still ran
  124  others held the lock or waited for it during all of --wait; nothing was started
  125  the lock cannot be acquired, for example because no majority of the nodes answers; nothing was started
  126  the command cannot be started
  127  the command does not exist";

pub(super) const APPEND_HELP: &str = "\
Each line of the file has a token, a tab and the text. A token smaller than that of the last line \
is refused with exit code 1. So a process that has lost the lock cannot write any more, even if it \
does not know that yet.

Example:
  lock-example run --cluster $CLUSTER --name log -- lock-example append log.txt 'it is my turn'";

pub(super) const DEMO_HELP: &str = "\
Three nodes start in this process, with ports on the loopback interface and data in a temporary \
directory. Five workers queue for a lock. Then a lock holder is killed, and another one is paused \
for longer than its lease lives. The exit code is 0 only if all workers got the lock in order and \
the fence refused the write that came too late.";
