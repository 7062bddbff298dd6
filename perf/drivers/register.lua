-- A wrk script in which each request registers a new schema under a new subject.
local n = 0
request = function()
  n = n + 1
  local name = "R" .. n
  local body = [[{"schema":"{\"type\":\"record\",\"name\":\"]] .. name .. [[\",\"fields\":[{\"name\":\"a\",\"type\":\"int\"}]}"}]]
  return wrk.format("POST", "/subjects/" .. name .. "/versions", {["Content-Type"] = "application/json"}, body)
end
