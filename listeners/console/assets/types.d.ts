// The document at `/console/state`, which `src/document.rs` builds from the JSON of
// `catena status`. Fields that the page does not read are left out. Times are Unix milliseconds.

export interface Collection {
  served_by: string;
  collected_at_ms: number;
  /** The pause before the next collection. */
  interval_ms: number;
}

/** A collection in which no process responded. */
export interface FailedCollection extends Collection {
  error: string;
}

export interface State extends Collection {
  cluster_id: string;
  config_version: number;
  control_plane: "healthy" | "degraded" | "unreachable";
  /** The ID of the leader, if it has a majority. */
  leader: string | null;
  paused_controllers: string[];
  floor: {
    /** One sentence each if the floor is missing or lowered, and if chains are below theirs. */
    warnings: string[];
  };
  masters: Master[];
  nodes: StorageNode[];
  chains: Chain[];
  alarms: Alarm[];
  backup: {
    state: "none" | "current" | "stale" | "incomplete" | "unknown";
    /** The time since the latest time to which every shard can be restored. */
    age_ms: number | null;
    why: string;
  };
  /** Absent in an ordinary cluster. */
  standby?: Standby;
  /** The results of `catena why`, by subject. */
  explanations: Record<string, Explanation>;
  /** Newest first. */
  events: ControlEvent[];
  rollout: Rollout | null;
  quotas: Quota[];
  /** The time at which the events and the rollout were last current. */
  details_as_of_ms: number | null;
  /** The reason why they are not current now. */
  details_failure: string | null;
  /** Oldest first. */
  samples: Sample[];
}

export interface Standby {
  /** `read_only` is a primary that was handed over or fenced, and `open` a promoted standby. */
  mode: "standby" | "read_only" | "open";
  /** The time of the primary's state. Null while a full copy is loaded, or if it is unknown. */
  cut_ms: number | null;
  /** Null if no node reports it. */
  lag_ms: number | null;
  is_late: boolean;
  fenced: boolean;
  why: string;
}

export interface Master {
  id: string;
  addr: string;
  role: string;
  term: number | null;
  applied: number | null;
  may_stop: Stop | null;
  why: string;
}

export interface StorageNode {
  id: string;
  addr: string;
  zone: string;
  state: string;
  responds: boolean;
  /** The masters' trust in the node. Null if it is unknown. */
  health: "healthy" | "slow" | "stalled" | "evicted" | "probation" | null;
  may_stop: Stop | null;
  program: string | null;
  /** 0 if it is unknown. */
  sent_version: number;
  acked_version: number | null;
  effective_version: number | null;
  settings_version: number | null;
  /** The disk space alarm. */
  disk?: "low" | "full";
  space: Space | null;
  rates: Rates | null;
  /** The average number of busy cores since the collection before. Null if it is unknown. */
  cpu_cores: number | null;
  /** The resident memory. Null if it is unknown. */
  memory_bytes: number | null;
  why: string;
}

/** The leader's verdict on whether a process may stop now. */
export interface Stop {
  verdict: "yes" | "no" | "never";
  why: string;
  /** Null if the process has no permit. */
  permit_left_ms: number | null;
}

export interface Space {
  total_bytes: number;
  free_bytes: number;
  state_bytes: number;
  log_bytes: number;
}

export interface Chain {
  shard: number;
  start: string;
  end: string | null;
  /** The size, and requests per second. Null until the head has measured them. */
  bytes: number | null;
  writes_per_s: number | null;
  reads_per_s: number | null;
  epoch: number;
  state: string;
  /** The members that are in sync and running. */
  copies: number;
  /** The desired number of members. Null without a leader. */
  replicas: number | null;
  /** The floor: the members that must have a write on disk. */
  min_copies: number;
  below_floor: boolean;
  /** The records that the first responding member has and that are not committed. */
  lag: number | null;
  /** Head first. */
  members: Member[];
  learners: Learner[];
  why: string;
}

export interface Member {
  node: string;
  role: string;
  in_sync: boolean;
  /** Null if the replica does not respond. */
  last_seq: number | null;
  catching_up?: Transfer;
}

export interface Learner {
  node: string;
  progress: number | null;
  catching_up?: Transfer;
}

export interface Transfer {
  bytes: number;
  all_bytes: number | null;
  bytes_per_s: number;
  left_ms: number | null;
}

export interface Alarm {
  name: string;
  /** In the form of RFC 3339. */
  since: string | null;
  detail: string;
  subject: string | null;
}

export interface Explanation {
  waits_for: string[];
  blocked_by: string[];
  budgets: string[];
  to_do: string[];
}

export interface ControlEvent {
  no: number;
  at_ms: number;
  controller: string;
  actor: string;
  action: string;
  subject: string;
  cause: string;
}

export interface Quota {
  kind: "prefix" | "user";
  name: string;
  measure: "bytes" | "requests_per_second" | "bytes_per_second";
  used: number | null;
  limit: number | null;
  state: string;
  evict: string | null;
  evicted_keys: number | null;
}

export interface Rollout {
  state: string;
  version: number;
  wave: number;
  waves: number;
  /** The number of nodes that use the new settings. */
  nodes: number;
  soaked_ms: number;
  soak_ms: number;
  cause: string;
  why: string;
  ended_at_ms: number | null;
}

/** Requests per second. */
export interface Rates {
  reads: number;
  writes: number;
  failed: number;
}

/** Rates, and latencies in milliseconds. */
export interface Sample extends Rates {
  at_ms: number;
  /** The start of the time that the sample covers. */
  since_ms: number;
  read_p50: number | null;
  read_p99: number | null;
  write_p50: number | null;
  write_p99: number | null;
}
