// The buttons and dialogs that create, edit, pause, resume, run and delete a schedule entry.

import { html, useEffect, useState } from "./vendor/preact.js";
import { pathOf, request } from "./live.js";
import { Dialog, Entry, RequestStatus } from "./parts.js";
import { Confirm } from "./confirm.js";

const entryPath = (vhost, name, fields, ...rest) => pathOf(["schedule", vhost, name, ...rest], fields);

const outcome = (text, { warnings }) => (warnings.length ? { text, warnings } : { text });

/** Return a dialog that confirms one request. An empty `verb` deletes the entry. */
const confirmation = (verb, label, effect, past) => ({ vhost, entry: { name, scheduler: app }, close }) => {
  const work = async () => {
    const reply = await (verb
      ? request(entryPath(vhost, name, {}, verb), { method: "POST", body: { app } })
      : request(entryPath(vhost, name, { app }), { method: "DELETE" }));
    return outcome(`Entry ${name} ${past}.`, reply);
  };
  return html`<${Confirm} title=${`${label} this entry?`} button=${`${label} entry`} danger=${!verb} atOnce work=${work} close=${close}>
    <p><b><bdi>${name}</bdi></b> of <bdi>${app}</bdi>. ${effect}</p>
  <//>`;
};

const Pause = confirmation("pause", "Pause", "Its task is not sent until you resume it.", "was paused");
const Resume = confirmation("resume", "Resume", "Runs that it missed are not sent.", "was resumed");
const Run = confirmation("run", "Run", "The scheduler sends its task now, even if it is paused.", "was submitted to the scheduler");
const Delete = confirmation("", "Delete", "Tasks that were already sent still run. This cannot be undone.", "was deleted");

export function ForgetSchedule({ vhost, entry: { scheduler: app }, close }) {
  const work = async () => outcome(`The schedule of ${app} was forgotten.`, await request(pathOf(["schedulers", vhost, app]), { method: "DELETE" }));
  return html`<${Confirm} title="Forget this schedule?" button="Forget schedule" atOnce work=${work} close=${close}>
    <p>Do this if the scheduler of <b><bdi>${app}</bdi></b> was retired. It and its beat_schedule entries are no longer listed or reported, until a scheduler runs again. Stored entries are kept.</p>
  <//>`;
}

export function EntryButtons({ entry, open, children }) {
  const buttons = [
    !entry.error && (entry.paused ? ["Resume", Resume] : ["Pause", Pause]),
    !entry.error && ["Run now", Run],
    !entry.is_in_code && ["Edit", EditEntry],
    !entry.is_in_code && ["Delete", Delete],
  ];
  return html`<span class="buttons entry-buttons">${children}${buttons.filter(Boolean).map(([label, dialog]) => html`<button
    key=${label} class=${dialog === Delete ? "danger" : ""} onClick=${() => open([dialog, entry])}
  >${label}…</button>`)}</span>`;
}

const BLANK = { task: "", cron: "", every: "", at: "", args: "[]", kwargs: "{}", options: "{}", timezone: "", spread: 0, overlap: "merge" };

/** The kinds of schedule: [option text, input label, example]. */
const KINDS = {
  cron: ["Cron", "Cron expression", "30 7 * * mon-fri"],
  every: ["Interval", "Run every", "15m"],
  at: ["Single run", "Run at", "2030-01-31T08:00"],
};

/** The dialog that edits `entry`, or creates an entry if it is undefined. */
export function EditEntry({ vhost, entry, apps, close }) {
  const [{ definition, fault }, setLoaded] = useState(entry ? {} : { definition: BLANK });
  useEffect(() => {
    if (entry)
      request(entryPath(vhost, entry.name, { app: entry.scheduler })).then(
        (reply) => setLoaded({ definition: reply.definition ?? BLANK }),
        (why) => setLoaded({ fault: why }),
      );
  }, []);
  if (!definition)
    return html`<${Dialog} title="Edit this entry" close=${close}>
      <${RequestStatus} fault=${fault} />
      <div class="buttons"><button onClick=${close}>Close</button></div>
    <//>`;
  const initial = { ...definition, name: entry?.name ?? "", app: entry?.scheduler ?? (apps.length === 1 ? apps[0] : "") };
  return html`<${EntryForm} vhost=${vhost} initial=${initial} isNew=${!entry} apps=${apps} close=${close} />`;
}

/** Fail if an entry exists, because saving would replace it without notice. */
async function checkUnused(vhost, name, app) {
  try {
    await request(entryPath(vhost, name, { app }));
  } catch (fault) {
    if (fault.status === 404) return;
    throw fault;
  }
  throw new Error("An entry with this name already exists.");
}

function EntryForm({ vhost, initial, isNew, apps, close }) {
  const [values, setValues] = useState(initial);
  const [kind, setKind] = useState(Object.keys(KINDS).find((each) => initial[each]) ?? "cron");
  const work = async () => {
    const { name, cron, every, at, ...rest } = values;
    const body = { ...rest, [kind]: values[kind] };
    for (const field of ["args", "kwargs", "options", "timezone", "spread"]) if (body[field] === "") delete body[field];
    if (isNew) await checkUnused(vhost, name, values.app);
    const reply = await request(entryPath(vhost, name), { method: "PUT", body });
    return outcome(`Entry ${name} was saved${reply.schedule ? `: ${reply.schedule}` : ""}.`, reply);
  };
  const change = (field) => (value) => setValues((before) => ({ ...before, [field]: value }));
  const input = (field, label, more = {}) => html`<div class=${more.wide ? "wide" : ""}><${Entry}
    label=${label} value=${values[field]} change=${change(field)} disabled=${more.disabled} list=${more.list} placeholder=${more.example}
  /></div>`;
  const choice = (label, value, choose, options) => html`<label class="field"><span>${label}</span>
    <select value=${value} onChange=${(event) => choose(event.target.value)}>
      ${options.map(([id, text]) => html`<option key=${id} value=${id}>${text}</option>`)}
    </select>
  </label>`;
  return html`<${Confirm}
    title=${isNew ? "Add an entry" : "Edit this entry"} button="Save entry" atOnce
    ready=${values.name && values.app && values.task && values[kind]} work=${work} close=${close}
  >
    <div class="entry-form">
      ${input("name", "Name", { disabled: !isNew })}
      ${input("app", "Application", { disabled: !isNew, list: "applications" })}
      ${input("task", "Task", { wide: true })}
      ${choice("Kind of schedule", kind, setKind, Object.entries(KINDS).map(([id, [text]]) => [id, text]))}
      ${input(kind, KINDS[kind][1], { example: KINDS[kind][2] })}
      ${input("timezone", "Time zone", { example: "the application's" })}
      ${input("spread", "Spread (seconds)")}
      ${input("args", "Positional arguments (JSON)", { wide: true })}
      ${input("kwargs", "Keyword arguments (JSON)", { wide: true })}
      ${input("options", "Options, such as queue and priority (JSON)", { wide: true })}
      ${choice("Overlapping runs", values.overlap, change("overlap"), [["merge", "Merge"], ["allow", "Allow"]])}
    </div>
    <datalist id="applications">${apps.map((app) => html`<option key=${app} value=${app} />`)}</datalist>
  <//>`;
}
