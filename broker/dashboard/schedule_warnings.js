// The warnings about schedules. A node checks one virtual host per request, so /overview lacks them.

import { html, useEffect, useState } from "./vendor/preact.js";
import { LONG_MS, linkTo, pathOf, useLive } from "./live.js";
import { isMuted } from "./mutes.js";
import { taskLink } from "./scope.js";

const POLL_MS = 30000;
const VHOSTS_MAX = 20; // a node keeps 32 clients for HTTP requests
const CHECKS = ["overdue_schedules", "failed_schedules", "unchecked_schedules"];

function Poll({ vhost, report }) {
  const { data, fault } = useLive(pathOf(["schedule", "warnings"], { vhost }), POLL_MS, { within: LONG_MS, share: 100 });
  useEffect(() => report((all) => new Map(all).set(vhost, { data, fault })), [data, fault]);
  return null;
}

const findingOf = ({ check, vhost, text, app, entry, step_id }) => ({
  id: JSON.stringify([check, vhost, app, entry]), check, text, severity: "warning", targets: [{ check, vhost, entry }],
  href: step_id ? taskLink(vhost, step_id) : linkTo(["schedule"], { vhost }),
  label: step_id ? "View failed step" : "View schedule",
});

/**
 * Check the selected virtual host and the others in `overview`. Returns the unmuted warnings, all
 * mutes, a note on what has not been checked, and the elements that poll, which the caller renders.
 */
export function useScheduleWarnings(selected, overview) {
  const [answers, report] = useState(new Map());
  const known = [...new Set([selected, ...(overview?.vhosts ?? [])])];
  const vhosts = known.slice(0, VHOSTS_MAX);
  const warnings = vhosts.flatMap((vhost) => answers.get(vhost)?.data ?? []);
  const covers = (mutes) => ({ check, vhost, entry }) => isMuted(mutes, check, vhost, entry);
  const mutes = overview?.mutes ?? [];
  const notes = [
    [vhosts.some((vhost) => answers.get(vhost)?.fault), "Scheduled jobs could not be checked."],
    [vhosts.some((vhost) => !answers.get(vhost)?.data), "Checking scheduled jobs…"],
    [known.length > VHOSTS_MAX, `Scheduled jobs were checked in ${VHOSTS_MAX} of ${known.length} virtual hosts.`],
  ];
  return {
    findings: warnings.filter((each) => !covers(mutes)(each)).map(findingOf),
    mutes: mutes.map((each) => (CHECKS.includes(each.check) ? { ...each, findings: warnings.filter(covers([each])) } : each)),
    note: notes.find(([applies]) => applies)?.[1],
    polls: vhosts.map((vhost) => html`<${Poll} key=${vhost} vhost=${vhost} report=${report} />`),
  };
}
