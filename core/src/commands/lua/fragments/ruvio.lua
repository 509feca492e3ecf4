-- On Ruvio, the table `redis` is called `ruvio`, and its `pcall` returns an error as a second value.
-- The scripts that need TIME lack this fragment, because they cannot work there.

local redis = redis or {call = ruvio.call, pcall = function(...)
  local reply, err = ruvio.pcall(...)
  return err and {err = err} or reply
end}
