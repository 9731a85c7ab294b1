// The one label of each state of a task. A test checks that this table equals that of `broker/tasks/model/labels.py`.

/** Each label with the values that stand for it in the API. */
const LABELS = [
  ["scheduled", ["scheduled", "SCHEDULED"]],
  ["queued", ["queued", "waiting", "QUEUED"]],
  ["reserved", ["reserved", "held", "CHECKED_OUT"]],
  ["running", ["running", "STARTED"]],
  ["retrying", ["retrying"]],
  ["succeeded", ["succeeded", "success", "SUCCESS"]],
  ["failed", ["failed", "failure", "FAILURE"]],
  ["expected error", ["expected"]],
  ["retried", ["retry", "RETRY"]],
  ["crashed", ["crashed", "CRASHED"]],
  ["interrupted", ["interrupted", "INTERRUPTED"]],
  ["put on hold", ["hold", "HOLD"]],
  ["rejected", ["rejected", "REJECTED"]],
  ["lost", ["lost", "LOST"]],
  ["revoked", ["revoked", "REVOKED"]],
  ["ignored", ["ignored", "IGNORED"]],
  ["merged", ["merged", "MERGED"]],
  ["dead", ["dead", "DEAD"]],
  ["replaced", ["replaced"]],
  ["not sent", ["not_sent"]],
  ["did not run", ["not_run"]],
  ["called", ["triggered"]],
  ["unknown", ["unknown", "UNKNOWN"]],
];

const BY_VALUE = new Map(LABELS.flatMap(([label, values]) => values.map((value) => [value, label])));

/** Return the label of a state. Any other value, such as a custom state, is its own label. */
export const labelOf = (state) => BY_VALUE.get(state) ?? state;
