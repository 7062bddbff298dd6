-- Queries that must return what PostgreSQL returns, one per line. test_sql_differential.py has the tables.
-- Names in ORDER BY, HAVING and DISTINCT ON
SELECT zip::int FROM o ORDER BY zip, lower(item)
SELECT zip::int, count(*) FROM o GROUP BY zip HAVING count(*) > 0 ORDER BY zip
SELECT -qty AS qty FROM o ORDER BY qty + 0
SELECT qty FROM (SELECT -qty AS qty FROM o ORDER BY o.qty LIMIT 2) s ORDER BY 1
SELECT item, sum(qty) AS qty FROM o GROUP BY item HAVING min(qty) < 5 ORDER BY sum(qty), item
SELECT item, count(*) FROM o GROUP BY item HAVING count(*) > 0 ORDER BY count DESC, item
SELECT DISTINCT lower(item) FROM o ORDER BY lower(item)
SELECT name FROM c WHERE EXISTS (SELECT 1 FROM (SELECT o.*, d.name FROM o JOIN c d ON d.id = cid) s WHERE name = 'Ann') ORDER BY 1
SELECT DISTINCT ON (1) cid, -id AS id FROM o ORDER BY cid, id
SELECT DISTINCT ON (item) lower(item) AS item, count(*) FROM o GROUP BY o.item ORDER BY item, count DESC
-- Precedence, rows and guards
SELECT id, -2 ^ 2 FROM o WHERE cid IS NOT DISTINCT FROM 2 AND qty>-1 ORDER BY id
SELECT (cid, qty) < (2, 5), (cid, qty) NOT IN ((2, 3), (1, 3)), (cid, qty) IS NOT NULL FROM o ORDER BY id
SELECT id FROM o WHERE qty > 0 AND price / qty > 1 ORDER BY id OFFSET 1 FETCH FIRST 2 ROWS ONLY
SELECT CASE WHEN qty = 0 THEN false ELSE price / qty > 1 END FROM o ORDER BY id
-- Windows and aggregates
SELECT sum(qty) OVER (w ORDER BY id), lag(qty, 1, 0.5) OVER (ORDER BY id) FROM o WINDOW w AS (PARTITION BY cid) ORDER BY id
SELECT min(qty) OVER w, sum(price) OVER w, var_pop(price) OVER w FROM o WINDOW w AS (ORDER BY id ROWS 1 PRECEDING) ORDER BY id
SELECT count(*) OVER (ORDER BY to_timestamp(id) RANGE interval '2 seconds' PRECEDING) FROM o ORDER BY id
SELECT string_agg(DISTINCT item, ','), sum(cardinality(tags)) / 4, json_agg(qty ORDER BY id)->>1 FROM o
SELECT array_agg(id), sum(flag) / count(*) FROM (SELECT id, CASE WHEN qty > 0 THEN 1 ELSE 0 END AS flag FROM o ORDER BY id DESC) s
-- Subqueries
SELECT id FROM o WHERE qty > ALL (SELECT id FROM c) ORDER BY id
SELECT (SELECT name FROM c WHERE c.id = cid), EXISTS (SELECT 1 FROM c WHERE c.id = qty) FROM o ORDER BY id
SELECT (SELECT item FROM o WHERE cid = c.id ORDER BY price DESC LIMIT 1) FROM c ORDER BY name
WITH RECURSIVE r(n, v) AS (SELECT 1, 100::numeric UNION ALL SELECT n + 1, v * 1.055 FROM r WHERE n < 4) SELECT v FROM r ORDER BY n
-- Set-returning functions
SELECT generate_series(1, 3)
SELECT d FROM generate_series('2024-01-30'::date, '2024-02-02', '1 day') d ORDER BY d
SELECT id, g FROM c, generate_series(1, id) g ORDER BY 1, 2
SELECT id, e FROM o, jsonb_array_elements_text(_value->'tags') e ORDER BY 1, 2
SELECT value->>'a' FROM jsonb_array_elements('[{"a":1},{}]')
-- JSON
SELECT _value->'item' = '"apple"', _value @> '{"tags":["a"]}', _value ?| ARRAY['qty'], address->'floor' IS NULL FROM o ORDER BY id
SELECT count(DISTINCT mixed) FROM o
SELECT count(*) FROM o GROUP BY mixed ORDER BY 1
SELECT (_value->'tags')[0]::text, coalesce(_value->'item', 'null')::text FROM o ORDER BY id
-- False conclusions of DataFusion's optimizer
WITH RECURSIVE r(n, k) AS (SELECT 1, 10 UNION ALL SELECT n + 1, n * 2 FROM r WHERE n < 5) SELECT k FROM r ORDER BY k
SELECT DISTINCT s.cid FROM (SELECT cid FROM o GROUP BY cid) s JOIN o ON o.cid = s.cid ORDER BY 1
SELECT cid, x FROM (SELECT cid, unnest(array_agg(id)) AS x FROM o GROUP BY cid) s ORDER BY cid, x DESC
SELECT a.id, b.id FROM o a JOIN o b ON a.cid IS NOT DISTINCT FROM b.cid WHERE a.item = b.item ORDER BY 1, 2
SELECT count(*) FROM c WHERE id NOT IN (SELECT cid FROM o) AND id > 2
SELECT array_agg(id) OVER (ORDER BY id), row_number() OVER (ORDER BY id DESC), qty # qty FROM o ORDER BY id
SELECT count(*) FROM (SELECT 'x', count(*) FROM o WHERE id > 99 GROUP BY 1) s
SELECT sum(10 / qty) FILTER (WHERE qty <> 0) FROM o, c WHERE qty = 0 OR c.id / qty = 0 GROUP BY cid ORDER BY cid
SELECT id FROM o WHERE 0 IN (SELECT count(*) FROM c WHERE c.id = cid) ORDER BY id
SELECT unnest(tags) FROM o ORDER BY id DESC, 1
WITH RECURSIVE r AS (SELECT id, name FROM c WHERE id = 1 UNION ALL SELECT c.id, c.name FROM c JOIN r ON c.id = r.id + 1) SELECT name FROM r ORDER BY 1
SELECT id FROM o WHERE 3 IN (CASE WHEN id = 1 THEN 7 ELSE qty END, 7)
SELECT array_append(tags[2:], 'z'), degrees(-0.1::float8)::text FROM o ORDER BY id
SELECT i = interval '1 day', count(*), sum(n) FROM (VALUES (interval '1 day', 1), (interval '24 hours', 2), (interval '45 days', 3), (NULL, 4)) v(i, n) GROUP BY i ORDER BY i
SELECT count(*), max(date '2024-01-01' + i) FROM (SELECT interval '1 day' i UNION SELECT interval '24 hours' UNION SELECT interval '2 mons') s
SELECT count(*) OVER (PARTITION BY i) FROM (VALUES (interval '1 mon'), (interval '30 days')) v(i)
SELECT interval '1 day' INTERSECT SELECT interval '24 hours'
SELECT qty * interval '1 day', count(*) FROM o GROUP BY 1 ORDER BY 1
SELECT substring('https' FROM 'http|https'), regexp_match('https://a', '(http|https)(.*)'), regexp_replace('a ab', 'a|ab', 'x', 'g'), regexp_count('abb', 'a|ab|b')
SELECT regexp_match('a-b-c', '(.*?)-(.*)'), regexp_match('a-b-c', '^(.*?)-(.*)$'), substring('ab' FROM 'a?(?:ab)?'), regexp_match('abcd', '(a|ab)(c|bcd)(d*)')
SELECT regexp_split_to_array('1ab2a3', 'a|ab'), regexp_instr('äab', 'ab|b'), regexp_match('bb', '(b)|(bb)'), regexp_replace('<a><b>', '<.*?>', '', 'g')
SELECT id, z = '1', z = 'null', z::text = '"1"' FROM (SELECT id, _value->'mixed' z FROM o) s ORDER BY id
SELECT z[0], z[1] FROM (SELECT id, _value->'tags' z FROM o) s JOIN c USING (id) ORDER BY id
SELECT e = '1', e = 'null' FROM jsonb_array_elements('[1, "1", null]') e
SELECT (SELECT id FROM (SELECT * FROM o ORDER BY id DESC) s WHERE cid = c.id LIMIT 1) FROM c ORDER BY id
SELECT * FROM (SELECT DISTINCT ON (cid) cid, id FROM (SELECT * FROM o ORDER BY cid, id DESC) s) d ORDER BY cid
SELECT json_agg(tags ORDER BY id)->0->>1 FROM o
SELECT regexp_match('ERROR 500 timeout', '^(.*?\d+)(.*)$'), regexp_match('a=1 b=2', '(?i)^(A+=.*?)( .*)?$'), regexp_match('ab', '(?:(a)|(b))*'), 'ab' ~ '^(a|b){0,3}$'
SELECT j[1] FROM (SELECT (array_agg(_value->'tags' ORDER BY id))[1] j FROM o) t
WITH RECURSIVE r(j, n) AS (SELECT '[[1], [3, 4]]'::jsonb, 0 UNION ALL SELECT j[1], n + 1 FROM r WHERE n < 2) SELECT j FROM r ORDER BY n
SELECT cid, lower(item), count(*) FROM o GROUP BY ROLLUP (1, 2) ORDER BY 1, 2, 3
SELECT json_agg(_value ORDER BY id)->0->>'item', max(to_jsonb(o._value)->>'id'), max(json_build_object('v', _value)#>>'{v,id}') FROM o
SELECT array_length(tags, 1) / 4, coalesce(cardinality(tags), 1) / 4, greatest(row_number() OVER (ORDER BY id), 2) / 4, CASE WHEN id > 1 THEN rank() OVER (ORDER BY id) ELSE -1 END / 4 FROM o ORDER BY id
SELECT percentile_cont(0.7) WITHIN GROUP (ORDER BY n), percentile_cont(0.1) WITHIN GROUP (ORDER BY n DESC) FILTER (WHERE n > 0) FROM (VALUES (1), (1), (5), (NULL)) t(n)
