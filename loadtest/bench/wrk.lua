-- Cycles through the requests in a file, and prints one line of JSON at the end.
--   wrk … -s wrk.lua URL -- FILE         FILE holds each request as its length, a newline and its bytes
-- Only wrk's own checks apply (status above 399, socket errors), because a response callback would make the
-- load generator the bottleneck. The caller verifies the rest on the server.
local list, count, position = {}, 0, nil

function init(args)
  local file = assert(io.open(args[1], "rb"))
  while true do
    local size = file:read("*n")
    if not size then break end
    file:read(1)
    count = count + 1
    list[count] = file:read(size)
  end
  file:close()
end

function request()
  -- Before it starts, wrk fetches one request to inspect and never sends it, so return the first one twice.
  position = position and position % count + 1 or 0
  if position == 0 then return list[1] end
  return list[position]
end

function done(summary, latency, _)
  local errors = summary.errors
  io.write(string.format(
    '\n{"requests": %d, "bytes": %d, "duration_us": %d, "p50_us": %d, "p99_us": %d, "max_us": %d, ' ..
    '"connect": %d, "read": %d, "write": %d, "status": %d, "timeout": %d}\n',
    summary.requests, summary.bytes, summary.duration,
    latency:percentile(50), latency:percentile(99), latency.max,
    errors.connect, errors.read, errors.write, errors.status, errors.timeout))
end
