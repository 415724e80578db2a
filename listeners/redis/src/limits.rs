//! The listener's limits and timeouts, each with its reason.

use std::time::Duration;

use catena_proto::limits::{BATCH_BYTES_MAX, BATCH_OPS_MAX, LARGE_BATCH_OPS_MAX, LOG_TIME_TICK_MS};

/// The number of databases, as in Redis's default configuration.
pub(crate) const DATABASES: u8 = 16;
/// Time for which a command is retried before it gets `UNAVAILABLE` or `UNKNOWN`. It outlasts a
/// failover, and is shorter than the 5 s after which common clients give up and resend.
pub(crate) const RETRY_TIMEOUT: Duration = Duration::from_secs(3);
/// The time limit of a command that a merge of shards has delayed. Nothing has failed then, so it
/// uses nearly all of those 5 s.
pub(crate) const MERGE_TIMEOUT: Duration = Duration::from_millis(4800);
/// Time for which a blocking pop, or a write that is safe to resend, is retried. It outlasts a slow
/// failover.
pub(crate) const LONG_RETRY_TIMEOUT: Duration = Duration::from_secs(15);
/// Further time for which the unknown outcome of a blocking pop is being settled.
pub(crate) const SETTLE_TIMEOUT: Duration = Duration::from_secs(600);
/// Time for which commands that run together wait for their rows. One of the rows may be locked, so
/// each command then continues alone.
pub(crate) const PATIENCE: Duration = Duration::from_millis(500);

/// Maximum size of one command, or of the commands of one `MULTI` block. It leaves room for the
/// largest batch.
pub(crate) const COMMAND_BYTES_MAX: usize = 2 * BATCH_BYTES_MAX;
/// Maximum size of one reply, and of the values that one transaction reads or copies.
pub(crate) const REPLY_BYTES_MAX: usize = 64 << 20;
/// Unsent replies at which a connection stops executing commands. Some clients send a whole
/// pipeline before they read anything, so this must be generous.
pub(crate) const OUTPUT_BYTES_MAX: usize = 64 << 20;
/// Memory for the commands, values and replies of all connections together.
pub(crate) const MEMORY_BYTES_MAX: usize = 256 << 20;
/// The least that remains of that on a node with little memory: room for one connection's buffers.
pub(crate) const MEMORY_BYTES_MIN: usize = OUTPUT_BYTES_MAX + COMMAND_BYTES_MAX;
/// Size up to which a buffer is exempt from that budget, so that small commands always run.
pub(crate) const MEMORY_EXEMPT_BYTES: usize = 32 << 10;
/// Time without progress after which a connection loses its memory to others that wait for it. It
/// is shorter than [`RETRY_TIMEOUT`], so that they succeed.
pub(crate) const PROGRESS_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which the rest of a large command stays unread while the budget has no room for it.
pub(crate) const INPUT_WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which a client at [`OUTPUT_BYTES_MAX`] may read nothing.
pub(crate) const OUTPUT_PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of keys, and of conditions and changes, of a unit that commits alone.
pub(crate) const UNIT_OPS_MAX: usize = LARGE_BATCH_OPS_MAX;
/// Maximum number of one user's transactions above [`GROUP_OPS_MAX`] that run or commit at once.
/// Each takes the head tens of milliseconds, for which the writes of other clients wait.
pub(crate) const LARGE_TRANSACTIONS_MAX: usize = 2;
/// Time for which such a transaction waits for the others, before each step.
pub(crate) const LARGE_TRANSACTION_WAIT: Duration = Duration::from_secs(2);
/// Maximum number of commands that share a commit, and their conditions and changes.
pub(crate) const GROUP_OPS_MAX: usize = BATCH_OPS_MAX;
/// Size of the commands at which no more join a commit.
pub(crate) const GROUP_BYTES_MAX: usize = 1 << 20;
/// Small commands of heavy connections in flight, for each async worker. They take about a
/// millisecond, and are enough to share commits.
pub(crate) const HEAVY_COMMANDS_MAX: usize = 256;
/// Maximum number of concurrent reads for one connection or transaction.
pub(crate) const CONCURRENT_READS_MAX: usize = 256;
/// Maximum number of keys that a connection watches. Each is a condition of the batch.
pub(crate) const WATCHED_KEYS_MAX: usize = UNIT_OPS_MAX;

/// Maximum number of steps in one run. A step reads or writes one element.
pub(crate) const STEPS_MAX: usize = 2 << 20;
/// The same on an async worker, which they occupy for a few milliseconds.
pub(crate) const ASYNC_WORKER_STEPS_MAX: usize = 8 << 10;
/// Maximum number and size of a collection's rows for a change that exceeds a batch, and so copies
/// them. Several smaller changes would be far cheaper. `RENAME` and `COPY` have no such alternative.
pub(crate) const COPY_ROWS_MAX: u64 = 2_000_000;
pub(crate) const COPY_BYTES_MAX: u64 = 512 << 20;
/// Time for which a command may walk large collections, or begin to copy them, beyond
/// [`RETRY_TIMEOUT`].
pub(crate) const LONG_WORK_MAX: Duration = Duration::from_secs(60);

/// The most by which a replica overstates a TTL, in milliseconds. Its log time is that of the last
/// record, and an idle head writes one at the first lease round after each tick.
pub(crate) const TTL_ERROR_MS_MAX: i64 = LOG_TIME_TICK_MS as i64 + 1500;
/// Wall-clock limit of a script, for a machine too busy to reach the limit on its work.
pub(crate) const SCRIPT_TIMEOUT: Duration = Duration::from_secs(5);

const _: () = assert!(PROGRESS_TIMEOUT.as_millis() < RETRY_TIMEOUT.as_millis());
const _: () = assert!(2 * REPLY_BYTES_MAX + OUTPUT_BYTES_MAX < MEMORY_BYTES_MAX);
