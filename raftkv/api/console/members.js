// The members as a picture and as a table. Both only present the records in the node's status.
//
// The picture is a ring, so that no link passes behind a member. Those of a zone are neighbours on it.

import { draw, make } from './elements.js';
import { count, counted, seconds } from './units.js';
import { visible } from './values.js';

const MEMBER_RADIUS = 33;
const ZONE_MARGIN = 52; // from the ring to a zone's name
const NAME_LENGTH = 8;
const ZONE_LENGTH = 18;

export const COLUMNS = ['Member', 'Zone', 'Role', 'State', 'Lag', 'Round trip'];

/** Returns what to show of each member, by zone. If the status is not `current`, nothing is known of the others. */
export function membersOf(status, current) {
  const leader = status.members.find(({ name }) => name === status.leader);
  const members = status.members.map((record) => {
    const peer = status.peers.find(({ name }) => name === record.name) ?? {};
    const isOwn = record.name === status.name;
    const lost = isOwn ? ['bad', 'not responding', 'silent'] : ['unknown', 'unknown', 'unknown'];
    const [kind, state, label] = current ? stateOf(record, peer) : lost;
    const isLive = current && record.responds;
    const leads = isLive && record === leader;
    const voter = leads ? 'leader' : isLive && leader ? 'follower' : 'voter';
    return {
      ...record,
      ...{ kind, state, label, isOwn, isLive, leads, url: peer.client_url },
      role: record.is_voter ? voter : peer.promoting ? 'joining' : 'learner',
      lag: isLive ? (peer.lag ?? record.lag) : null,
      tripMs: isLive ? leader?.round_trips_ms[record.name] : null,
      unreached: (isLive && record.unreached) || [],
    };
  });
  const order = new Intl.Collator('en', { numeric: true }).compare;
  return members.sort((one, other) => order(one.zone, other.zone) || order(one.name, other.name));
}

/** Returns a member's colour, its state, and a word for the picture if something is wrong. */
function stateOf(record, { last_contact_ms: contactMs }) {
  if (!record.responds)
    return ['bad', 'not responding', contactMs > 1000 ? `silent ${seconds(Math.round(contactMs / 1000))}` : 'silent'];
  if (record.stalled) return ['bad', 'stores nothing', 'stalled'];
  if (record.lacks_disk) return ['tight', 'disk full', 'disk full'];
  if (record.behind_s !== null) return ['tight', `behind for ${seconds(record.behind_s)}`, 'behind'];
  if (record.not_ready) return ['tight', 'not ready', 'not ready'];
  if (record.alarms.length) return ['tight', counted(record.alarms.length, 'alarm'), ''];
  return ['good', 'reachable', ''];
}

const trip = (ms) => seconds(Number(ms.toPrecision(2)) / 1000);

export function memberRow(member, _, all) {
  const { name, url, isOwn, lag, tripMs, leader_priority: priority } = member;
  const remark = (text) => make('small', {}, ` ${text}`);
  const isRanked = priority !== null && all.some((other) => (other.leader_priority ?? priority) !== priority);
  const href = !isOwn && /^https?:/.test(url) && `${url}/#/cluster`;
  return [
    name,
    [make(href ? 'a' : 'span', { href, title: url }, make('b', {}, name)), isOwn && remark('this node')],
    visible(member.zone) || '–',
    [make(member.leads ? 'b' : 'span', {}, member.role), isRanked && remark(`priority ${priority}`)],
    make('span', { class: `badge ${member.kind}` }, member.state),
    lag === null ? '–' : lag ? counted(lag, 'entry', 'entries') : 'none',
    [tripMs == null ? '–' : trip(tripMs), member.is_distant && remark('distant')],
  ];
}

export function picture(members) {
  const radius = members.length === 1 ? 0 : Math.max(116, 20 * members.length);
  const firstZone = members.filter(({ zone }) => zone && zone === members[0].zone).length;
  const top = firstZone % members.length ? (firstZone - 1) / 2 : 0; // The first zone is centred at the top.
  const placed = members.map((member, at) => {
    const angle = (2 * Math.PI * (at - top)) / members.length;
    return { ...member, angle, place: polar(angle, radius) };
  });
  const zones = [...new Set(members.map(({ zone }) => zone))].filter(Boolean);
  const links = placed.flatMap((one, at) => placed.slice(at + 1).map((other) => link(one, other)));
  const half = Math.max(radius, 116) + ZONE_MARGIN + 12;
  // A zone's band and name may pass below its members.
  const middles = placed
    .slice(1)
    .flatMap((member, at) =>
      member.zone && member.zone === placed[at].zone ? (member.angle + placed[at].angle) / 2 : [],
    );
  const lowest = Math.max(...[...placed.map(({ angle }) => angle), ...middles].map((angle) => polar(angle, radius)[1]));
  const height = radius ? half + lowest + ZONE_MARGIN + 12 : 2 * half;
  const label = members.map(({ name, role, state }) => `${name}: ${role}, ${state}`).join('; ');
  return draw(
    'svg',
    { viewBox: `${-half} ${-half} ${2 * half} ${height}`, role: 'img', 'aria-label': `The cluster. ${label}` },
    zones.map((zone, at) =>
      zoneBand(
        placed.filter((member) => member.zone === zone),
        radius,
        `zone-${at}`,
      ),
    ),
    links.map(([line]) => line),
    links.map(([, mark]) => mark),
    placed.map(disc),
  );
}

/** Angles go clockwise from the top. */
const polar = (angle, radius) => [radius * Math.sin(angle), -radius * Math.cos(angle)];

function arc(from, to, radius) {
  const flags = `${Number(Math.abs(to - from) > Math.PI)} ${Number(to > from)}`;
  return `M${polar(from, radius)}A${radius} ${radius} 0 ${flags} ${polar(to, radius)}h.01`;
}

/** Keeps the end, in which the names of pods and zones differ. */
const shortened = (text, length) => (text.length > length ? `…${text.slice(1 - length)}` : text);

function zoneBand(members, radius, id) {
  const [from, to] = [members[0].angle, members.at(-1).angle];
  const middle = (from + to) / 2;
  const turn = Math.cos(middle) < -0.01 ? -1.5 : 1.5; // Text in the lower half would be upside down.
  const name = shortened(visible(members[0].zone), ZONE_LENGTH);
  return draw(
    'g',
    { class: `zone ${members.every(({ responds }) => !responds) ? 'lost' : ''}` },
    draw('path', { class: 'band', d: arc(from, to, radius) }),
    draw('path', { id, d: arc(middle - turn, middle + turn, radius + ZONE_MARGIN + 2) }),
    draw('text', {}, draw('textPath', { href: `#${id}`, startOffset: '50%' }, name)),
  );
}

/** Returns the line between two members, and its mark. */
function link(one, other) {
  const [[x1, y1], [x2, y2]] = [one.place, other.place];
  const line = (kind, title) =>
    draw('line', { class: `link ${kind}`, x1, y1, x2, y2 }, draw('title', {}, `${one.name} – ${other.name}: ${title}`));
  const mark = (kind, text, width) =>
    draw(
      'g',
      { class: `mark ${kind}`, transform: `translate(${(x1 + x2) / 2} ${(y1 + y2) / 2})` },
      draw('rect', { x: -width / 2, y: -9, width, height: 18, rx: 9 }),
      draw('text', {}, text),
    );
  if (one.unreached.includes(other.name) || other.unreached.includes(one.name))
    return [line('broken', 'broken'), mark('bad', '×', 18)];
  if (!one.isLive || !other.isLive) return [line('unknown', 'unknown')];
  const ms = one.leads ? other.tripMs : other.leads ? one.tripMs : one.round_trips_ms[other.name];
  const text = ms == null ? 'connected' : trip(ms);
  if (!one.leads && !other.leads) return [line('', text)];
  return [line('leads', text), ms != null && mark('', text, 8 + 6 * text.length)];
}

function disc({ name, kind, role, state, label, lag, leads, place }) {
  const caption = label || (role === 'follower' && lag !== null ? `lag ${count(lag)}` : role);
  return draw(
    'g',
    { class: `member ${kind} ${role}`, transform: `translate(${place})` },
    draw('title', {}, `${name}: ${role}, ${state}`),
    leads && draw('circle', { class: 'halo', r: MEMBER_RADIUS + 4 }),
    draw('circle', { r: MEMBER_RADIUS }),
    draw('text', { class: name.length > 5 ? 'long name' : 'name', y: -7 }, shortened(name, NAME_LENGTH)),
    draw('text', { y: 10 }, caption),
  );
}
