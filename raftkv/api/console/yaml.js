// Scans YAML for highlighting, and finds the mistakes that people make while editing: indentation, tabs, duplicate
// keys, unclosed quotes and brackets, and values that need quotes. It is not a complete parser, so its verdict is only
// ever a warning.

const DOUBLE = String.raw`"(?:[^"\\\n]|\\.)*"`;
const SINGLE = String.raw`'(?:[^'\n]|'')*'`;
const FIRST = String.raw`(?:[^\s\-?:,[\]{}#&*!|>'"%@\x60]|[-?:](?=\S))`;
const REST = String.raw`(?:[^\s:#]|:(?=\S)|(?<=\S)#|[ \t]+(?=[^\s:#]|:\S))*`;
const sticky = (source) => new RegExp(source, 'y');

const PLAIN = sticky(FIRST + REST);
const CONTINUATION = sticky(String.raw`[ \t]*\n\s*(?=[^\s#])(?!(?<=\n)(?:---|\.\.\.)(?!\S))`);
const CONTINUED = sticky(REST);
const NAME = String.raw`${DOUBLE}|${SINGLE}|\*[\w-]+|\[[^\]\n]*\]|\{[^}\n]*\}|${FIRST}${REST}`;
const KEY = sticky(String.raw`(?:[&!]\S*[ \t]+)*(?:${NAME})(?=[ \t]*:(?!\S))`);
const COLON = /[ \t]*:(?!\S)/y;
const DASH = /-(?!\S)/y;
const QUESTION = /\?(?!\S)/y;
const MARKER = /(?:---|\.\.\.)(?!\S)/y;
const QUOTED = /"(?:[^"\\]|\\[^])*"|'(?:[^']|'')*'/y;
const PROPERTY = /&[^\s,[\]{}]+|!<[^>]*>|![^\s,[\]{}]*/y;
const ALIAS = /\*[^\s,[\]{}]+/y;
const BLOCK_HEADER = /[|>](?:[-+][1-9]?|[1-9][-+]?)?(?=[ \t]*(?:\n|$|[ \t]#))/y;
const FLOW_PLAIN = /(?![#%@`|>])(?:[^\s:#,[\]{}]|:(?=[^\s,[\]{}])|(?<=\S)#|\s+(?=[^\s:#,[\]{}]))+/y;
const LITERAL = /^(?:true|false|null|~|[-+]?\d[\d._]*(?:e[-+]?\d+)?)$/i;
const BAD_ESCAPE = /[^0abtnvfre "/\\N_LPxuU\t\n]/;
const DEPTH_MAX = 200;

class YamlError extends Error {}

/** Returns `tokens` as [start, end, class], and the first `problem` with its `offset`, or ''. */
export function scanYaml(text) {
  const scanner = new Scanner(text);
  try {
    scanner.stream();
    return { tokens: scanner.tokens, problem: '' };
  } catch (error) {
    if (!(error instanceof YamlError)) throw error;
    const line = text.slice(0, scanner.at).split('\n').length;
    const end = text.indexOf('\n', scanner.at);
    return {
      tokens: [...scanner.tokens, [scanner.at, end < 0 ? text.length : end, 'mistake']],
      problem: `Line ${line}: ${error.message}`,
      offset: scanner.at,
    };
  }
}

class Scanner {
  at = 0;
  depth = 0;
  tokens = [];
  anchors = new Set();

  constructor(text) {
    this.text = text;
    this.lineStart = this.at = text.startsWith('\ufeff') ? 1 : 0;
  }

  stream() {
    for (this.skip(); this.at < this.text.length; this.skip()) {
      if (this.column === 0 && this.take(/%.*/y, 'comment')) continue;
      if (this.column === 0) this.take(MARKER, 'comment');
      this.node(-1, false);
      this.skip();
      if (!this.ended) this.unexpected();
    }
  }

  /** Scans a node that is indented more than `parent`, or nothing. `afterKey` means that it is a mapping's value. */
  node(parent, afterKey) {
    this.skip();
    const { column, first } = this;
    if (this.ended || (first && column < (afterKey && this.sees(DASH) ? parent : parent + 1))) return;
    if (++this.depth > DEPTH_MAX) throw new YamlError('this is nested too deeply');
    const opens = this.sees(DASH) || this.sees(QUESTION) || this.sees(KEY);
    if (opens && afterKey && !first) throw new YamlError('put this value in quotes, or on a line of its own');
    if (this.sees(DASH)) this.collection(column, () => this.item(column));
    else if (opens) this.collection(column, this.pair.bind(this, column, new Set()));
    else if (this.property()) this.node(parent, afterKey);
    else if (this.sees(BLOCK_HEADER)) this.block(parent);
    else if (!this.enclosed()) this.plain(parent);
    this.depth -= 1;
  }

  /** Calls `entry` for sequence line at the column, until it returns false. */
  collection(column, entry) {
    while (entry()) {
      this.skip();
      if (this.ended || (this.first && this.column < column)) return;
      if (!this.first || this.column > column) this.unexpected();
    }
  }

  item(column) {
    if (!this.take(DASH)) return false;
    this.node(column, false);
    return true;
  }

  pair(column, names) {
    if (this.take(QUESTION) || this.take(COLON)) {
      this.node(column, false);
      return true;
    }
    const key = this.sees(KEY)?.[0];
    if (!key) throw new YamlError('expected “name: value”');
    const name = key.replace(/^(["'])(.*)\1$/, '$2');
    if (names.has(name)) throw new YamlError(`“${name}” is a duplicate key`);
    names.add(name);
    this.anchors.add(/^&(\S+)/.exec(key)?.[1]);
    this.take(KEY, 'name');
    this.take(COLON);
    this.node(column, true);
    return true;
  }

  plain(parent) {
    const text = this.sees(PLAIN)?.[0];
    if (!text) throw new YamlError(`put a value that begins with ${this.text[this.at]} in quotes`);
    this.take(PLAIN, LITERAL.test(text) ? 'literal' : 'string');
    for (let gap; (gap = this.sees(CONTINUATION)?.[0]) && gap.length - gap.lastIndexOf('\n') - 1 > parent; ) {
      this.take(CONTINUATION);
      const start = this.at;
      this.take(CONTINUED, 'string');
      if (this.sees(COLON)) {
        this.tokens.pop();
        this.at = start;
        throw new YamlError('this line is indented incorrectly, or the one above is missing a colon');
      }
    }
  }

  block(parent) {
    const digit = /\d/.exec(this.take(BLOCK_HEADER, 'literal'));
    this.take(/.+/y, 'comment');
    const found = this.sees(/(?:\n *(?=\n))*\n( *)/y)?.[1].length ?? 0;
    const indent = digit ? Math.max(parent, 0) + Number(digit[0]) : Math.max(found, parent + 1, 1);
    this.take(sticky(`(?:\\n(?: {${indent}}[^\\n]*| *(?=\\n)))+`), 'string');
  }

  property() {
    const text = this.take(PROPERTY, 'literal');
    if (text?.startsWith('&')) this.anchors.add(text.slice(1));
    return text;
  }

  /** Scans an alias, a quoted string or a flow collection, if one is next. */
  enclosed() {
    const next = this.text[this.at];
    if (next === '[' || next === '{') return this.flow(next === '[' ? ']' : '}');
    if (next === '*') {
      const alias = this.sees(ALIAS)?.[0] ?? '*';
      if (!this.anchors.has(alias.slice(1))) throw new YamlError(`the alias ${alias} is undefined; add quotes?`);
      return this.take(ALIAS, 'literal');
    }
    if (next !== '"' && next !== "'") return false;
    const quoted = this.sees(QUOTED)?.[0];
    if (!quoted) throw new YamlError('this quote is never closed');
    const escape = next === '"' && quoted.match(/\\[^]/g)?.find((sequence) => BAD_ESCAPE.test(sequence[1]));
    if (escape) throw new YamlError(`${escape} is not an escape sequence; use single quotes`);
    return this.take(QUOTED, 'string');
  }

  flow(closer) {
    if (++this.depth > DEPTH_MAX) throw new YamlError('this is nested too deeply');
    this.at += 1;
    for (let filled = false, paired = false; ; ) {
      this.skip(true);
      if (this.text[this.at] === closer) break;
      if ((filled || paired) && this.take(/,/y)) [filled, paired] = [false, false];
      else if (!paired && this.take(filled ? /:/y : COLON)) [filled, paired] = [false, true];
      else if (!filled && (this.take(QUESTION) || this.property())) continue;
      else if (!filled && (this.enclosed() || this.take(FLOW_PLAIN, 'string'))) filled = true;
      else throw new YamlError(`expected ${filled ? 'a comma' : 'a value'} or ${closer}`);
    }
    this.at += 1;
    this.depth -= 1;
    return true;
  }

  /** Skips whitespace and comments. */
  skip(inFlow = false) {
    while (this.take(/[ \t\r\n]+/y) || this.take(/(?<![^\s\ufeff])#.*/y, 'comment'));
    if (!inFlow && !this.ended && this.first && this.text.slice(this.lineStart, this.at).includes('\t'))
      throw new YamlError('indent with spaces, not tabs');
  }

  unexpected() {
    throw new YamlError(this.first ? 'this line is indented incorrectly' : 'unexpected text after the value');
  }

  get column() {
    return this.at - this.lineStart;
  }

  /** Whether only indentation precedes the position on its line. */
  get first() {
    return !/\S/.test(this.text.slice(this.lineStart, this.at));
  }

  get ended() {
    return this.at >= this.text.length || (this.column === 0 && Boolean(this.sees(MARKER)));
  }

  sees(pattern) {
    pattern.lastIndex = this.at;
    return pattern.exec(this.text);
  }

  take(pattern, kind = '') {
    const text = this.sees(pattern)?.[0];
    if (!text) return null;
    if (kind) this.tokens.push([this.at, this.at + text.length, kind]);
    if (text.includes('\n')) this.lineStart = this.at + text.lastIndexOf('\n') + 1;
    this.at += text.length;
    return text;
  }
}
