// The shapes of the server's answers, and of a page. Types only: the browser never loads this file.

/** @typedef {"good" | "warn" | "bad" | "muted"} Tone */
/** @typedef {Node | string | false | null | undefined} Child */
/** @typedef {[number, (number | null)[]][]} History Samples of three values, each with its time in milliseconds. */

/**
 * @typedef {object} Finding A group of equal problems.
 * @property {string} id The rule, which is also the heading in the manual.
 * @property {"cluster" | "server" | "account" | "stream" | "consumer"} scope
 * @property {"critical" | "warning"} level
 * @property {[string, string]} predicate What to say about one subject, and about several.
 * @property {string} advice
 * @property {number} count
 * @property {number} hidden How many of them are not named without a login.
 * @property {{site: string, server?: string, account?: string, account_label?: string, stream?: string, consumer?: string, cause: string}[]} examples
 */

/**
 * @typedef {object} Overview
 * @property {number} now The server's time in milliseconds.
 * @property {string} server
 * @property {string} cluster
 * @property {string} domain
 * @property {boolean} is_restricted Whether there may be more than this user sees.
 * @property {Finding[]} findings
 * @property {History} history Messages per second from clients, to clients, and into streams.
 * @property {Record<string, number>} totals
 */

/**
 * @typedef {object} Server
 * @property {string} name
 * @property {string} cluster
 * @property {string} state
 * @property {boolean} is_meta_leader
 * @property {boolean} is_restricted
 * @property {boolean} is_console_off
 * @property {{natterjack: string, git_commit: string, domain: string, health_error: string, start: string, mem: number, cpu: number,
 *   connections: number, subscriptions: number, certificates: [string, string][], tiers: TierRequests[]} | null} info
 * @property {number | null} replicas
 * @property {number | null} in_rate
 * @property {number | null} out_rate
 */

/**
 * @typedef {{name: string, gets: number, puts: number, deletes: number, lists: number, failures: number, bytes_up: number,
 *   bytes_down: number, cache_bytes: number}} TierRequests A server's requests to one tier.
 */

/**
 * @typedef {{tier: string, state: string, error: string, activity: string, saved_seq: number, saved_time: string, unsaved_age: number,
 *   local_bytes: number, remote_bytes: number, pieces: number, lost: number}} Tier How far a stream is saved.
 */

/**
 * @typedef {object} Usage What a server or an account uses of one resource.
 * @property {"server" | "account"} kind
 * @property {string} name
 * @property {string} label
 * @property {string} site
 * @property {string} resource
 * @property {string} tier
 * @property {string} state
 * @property {number} used
 * @property {number | null} limit
 * @property {number | null} percent
 */

/**
 * @typedef {object} Link
 * @property {string} server
 * @property {"route" | "gateway" | "leaf" | "hub"} kind
 * @property {string} remote
 * @property {string} account
 * @property {string} rtt
 * @property {number} connections
 * @property {number} pending_bytes
 * @property {number} in_msgs
 * @property {number} out_msgs
 */

/** @typedef {{server: string, state: string, lag: number | null, last_seq: number | null}} Replica */

/**
 * @typedef {object} Stream
 * @property {string} name
 * @property {string} site
 * @property {string} domain
 * @property {string} account
 * @property {string} account_label
 * @property {"stream" | "bucket" | "objects"} kind
 * @property {string} state
 * @property {string} leader
 * @property {{description: string, subjects: string[], storage: string, retention: string, max_msgs: number, max_bytes: number,
 *   max_age: number, max_msgs_per_subject: number}} config
 * @property {{messages: number, bytes: number, first_seq: number, last_seq: number, last_ts: string, num_subjects: number} | null} stored
 * @property {Replica[]} replicas
 * @property {{name: string, lag: number, error: {description: string} | null}[]} origins
 * @property {Tier | null} tier
 * @property {boolean} [is_shadowed] Whether a request from this console could reach another stream of the same name.
 * @property {number} consumers
 * @property {number | null} rate
 */

/**
 * @typedef {object} Consumer
 * @property {string} name
 * @property {string} stream
 * @property {string} site
 * @property {string} account
 * @property {string} account_label
 * @property {string} server
 * @property {string} state
 * @property {boolean} is_live
 * @property {boolean} paused
 * @property {{reason: string, text: string, advice: string}[]} reasons
 * @property {string} since
 * @property {number | null} rate
 * @property {{deliver_subject?: string, filter_subject?: string, filter_subjects?: string[]}} config
 * @property {{stream_seq: number, last_active: string | null}} delivered
 * @property {number} num_pending
 * @property {number} num_ack_pending
 * @property {number} num_redelivered
 * @property {number} given_up
 * @property {number} dead_letters
 */

/**
 * @typedef {object} Client
 * @property {string} server
 * @property {number} cid
 * @property {string} name
 * @property {string} name_tag
 * @property {string} authorized_user
 * @property {string} ip
 * @property {number} port
 * @property {string} type
 * @property {string} lang
 * @property {string} version
 * @property {string} start
 * @property {number} subscriptions
 * @property {number} pending_bytes
 * @property {number} in_msgs
 * @property {number} out_msgs
 * @property {string} [stop] When it disconnected.
 * @property {string} [reason] Why it did.
 * @property {{text: string} | null} slow
 */

/**
 * @typedef {Pick<Stream, "account" | "account_label" | "domain" | "name" | "is_shadowed"> & {state?: string}} Target
 * Where a request with a login goes: a stream, or without a name only an account.
 */

/**
 * @typedef {object} ConsumerInfo The JetStream API's description of a consumer, with the state of its settings.
 * @property {string} name
 * @property {string} created
 * @property {{deliver_subject?: string, pause_until?: string}} config
 * @property {{stream_seq: number, last_active?: string}} delivered
 * @property {{stream_seq: number, last_active?: string}} ack_floor
 * @property {number} num_waiting
 * @property {boolean} [push_bound]
 * @property {boolean} [paused]
 * @property {{keys_locked: number, waiting: number, first_waiting_seq?: number, blocked?: number, blocked_keys?: {seq: number, key: string}[]}} [ordering]
 * @property {{waiting: number, stored: number, redriven?: number, last_error?: string}} [dead_letters]
 * @property {{waiting: number}} [delayed]
 */

/** @typedef {{seq: number, subject: string, reply?: string, time: string, size: number, hdrs: string, data: string}} Message Bytes are in base64. */
/** @typedef {{name: string, subject: string, revisions: number, message?: Message | null, error?: string}} Entry A key or an object. */

/**
 * @typedef {object} View A page, or a part of one.
 * @property {HTMLElement} element
 * @property {(overview: Overview) => Promise<unknown> | void} [refresh] Called after each poll.
 */

export {};
